//! Reads the configuration's addresses with [`address::socket`].

use common::address;
use serde::de::{Deserialize, Deserializer, Error};
use std::net::SocketAddr;
use toml::Value;

fn read<E: Error>(value: Value) -> Result<SocketAddr, E> {
    match value {
        Value::String(text) => address::socket(&text),
        Value::Integer(port) => address::socket(&port.to_string()),
        other => Err(format!("expected \"HOST:PORT\" or a port, found {}", other.type_str())),
    }
    .map_err(E::custom)
}

pub(super) fn one<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    read(Value::deserialize(from)?)
}

pub(super) fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    one(from).map(Some)
}

/// A list, or a single address.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SocketAddr>, D::Error> {
    match Value::deserialize(from)? {
        Value::Array(values) => values.into_iter().map(read).collect(),
        value => Ok(vec![read(value)?]),
    }
}
