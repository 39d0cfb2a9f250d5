//! One binary for all end-to-end tests.
//!
//! Everything is real: processes of the binary, sockets on loopback, models on disk. [`kit`] starts
//! clusters and waits for what they show; [`command`] runs the command line; [`stream`] reads an
//! answer event by event; [`models`] finds models or makes them; [`prompts`] makes texts.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::expect_used)] // tests on real processes
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs)]

mod backups;
mod cards;
mod command;
mod kit;
mod models;
mod prompts;
mod scripted;
mod stream;

mod access;
mod architecture;
mod audit;
mod bucket;
mod checkpoints;
mod claims;
mod clocks;
mod closing;
mod configuration;
mod connector;
mod continuation;
mod cost;
mod counts;
mod crashes;
mod deaths;
mod departures;
mod doctor;
mod drains;
mod engines;
mod equal_tokens;
mod extensions;
mod fetches;
mod garbage;
mod gone_clients;
mod guests;
mod hub;
mod images;
mod inputs;
mod isolation;
mod joins;
mod kept;
mod keys;
mod mock;
mod monitoring;
mod netns;
mod nvme;
mod placement;
mod policies;
mod pooling;
mod pressure;
mod purges;
mod quotas;
mod relays;
mod released;
mod reloads;
mod replay;
mod requests;
mod residency;
mod revocations;
mod servers;
mod sglang;
mod silence;
mod sim;
mod soak;
mod standby;
mod starts;
mod strangers;
mod structure;
mod supervision;
mod surface;
mod tenants;
mod tls;
mod trtllm;
mod vllm;
