//! What all commands share: errors for people, files and addresses as people write them, and tables.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

pub mod address;
mod error;
pub mod files;
pub mod generated;
pub mod http;
pub mod print;

pub use error::CliError;

/// Random bytes from the system.
pub fn entropy<const N: usize>() -> Result<[u8; N], CliError> {
    let mut bytes = [0u8; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| CliError::new(error, "check that the getrandom system call is allowed"))?;
    Ok(bytes)
}
