//! The store in a small world of fake engines, memories and peers.

use super::*;

mod audit;
mod disk;
mod endings;
mod fallbacks;
mod flights;
mod guests;
mod leases;
mod nvme;
mod offloading;
mod onboarding;
mod orders;
mod parts;
mod prefetch;
mod random;
mod reconfigure;
mod retention;
mod staging;
mod world;
