#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // a test
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // spawns its cluster
//! The HTTP surface over a scripted cluster: all dialects, streams, errors, disconnects.

mod ahead;
mod answers;
mod cases;
mod chat;
mod cluster;
mod completions;
mod constraints;
mod controls;
mod disconnect;
mod errors;
mod extensions;
mod fields;
mod formats;
mod fuzz;
mod histories;
mod kept;
mod keys;
mod loading;
mod messages;
mod models;
mod node;
mod pairs;
mod prefill;
mod recorded;
mod responses;
mod sessions;
mod sse;
mod streams;
mod templates;
mod thinking;
mod tokens;
mod tool_choices;
mod turns;
mod volatile;
