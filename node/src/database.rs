//! Typed records in the data folder's database.

use common::CliError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tiers::Records;

/// Reads a typed record.
pub(crate) fn get<T: DeserializeOwned>(
    records: &Records,
    kind: &str,
    key: &[u8],
) -> Result<Option<T>, CliError> {
    let bytes = records.get(kind, key).map_err(database_error)?;
    bytes.map(|bytes| protocol::wire::decode(&bytes).map_err(database_error)).transpose()
}

/// Writes a typed record; durable when it returns.
pub(crate) fn put<T: Serialize>(
    records: &Records,
    kind: &str,
    key: &[u8],
    value: &T,
) -> Result<(), CliError> {
    let bytes = protocol::wire::encode(value).map_err(database_error)?;
    records.put(kind, key, &bytes).map_err(database_error)
}

pub(crate) fn database_error(error: impl std::fmt::Display) -> CliError {
    let help =
        "check the disk; a damaged data folder can be moved away, then join the cluster again";
    CliError::new(format!("cannot use the records in the data folder: {error}"), help)
}
