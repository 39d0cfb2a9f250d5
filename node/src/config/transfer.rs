//! `[transfer]`: how blocks go between nodes.

use common::CliError;
use serde::Deserialize;
use std::net::IpAddr;
use transfer::{BulkConfig, RdmaConfig};

const CONNECTIONS_MAX: usize = 64;

/// `[transfer]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct TransferSettings {
    /// Use QUIC over UDP, and TLS-TCP where it does not get through; false uses TLS-TCP only.
    pub(crate) udp: bool,
    /// Send blocks no faster than this; 0 sends as fast as possible.
    pub(crate) throttle_mb_s: f64,
    /// Most bulk connections to one peer; 0 chooses by the cores.
    pub(crate) connections: usize,
    /// Within the site, block bytes may go unencrypted over TCP, or by RDMA.
    pub(crate) plain_tcp: bool,
    pub(crate) rdma: bool,
    pub(crate) rdma_devices: Vec<String>,
    pub(crate) rdma_traffic_class: u8,
}

impl Default for TransferSettings {
    fn default() -> Self {
        Self {
            udp: true,
            throttle_mb_s: 0.0,
            connections: 0,
            plain_tcp: false,
            rdma: false,
            rdma_devices: Vec::new(),
            rdma_traffic_class: 0,
        }
    }
}

impl TransferSettings {
    pub(super) fn check(&self) -> Result<(), CliError> {
        if let Some(entry) =
            self.rdma_devices.iter().find(|it| it.is_empty() || it.contains([',', ' ']))
        {
            let message = format!("transfer.rdma_devices: {entry:?} is not one port");
            return Err(CliError::usage(message, "write them as [\"mlx5_0\", \"mlx5_1:1\"]"));
        }
        if self.connections <= CONNECTIONS_MAX {
            return Ok(());
        }
        let message =
            format!("transfer.connections = {} is above {CONNECTIONS_MAX}", self.connections);
        Err(CliError::usage(message, "use 0, which chooses by the number of cores"))
    }

    pub(crate) fn throttle_bytes_s(&self) -> Option<u64> {
        (self.throttle_mb_s > 0.0).then_some((self.throttle_mb_s * 1e6) as u64)
    }

    /// `addresses` are the node's own.
    pub(crate) fn bulk(&self, addresses: Vec<IpAddr>) -> BulkConfig {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let (devices, traffic_class) = (self.rdma_devices.clone(), self.rdma_traffic_class);
        BulkConfig {
            connections: if self.connections == 0 {
                (cores / 2).clamp(2, 16)
            } else {
                self.connections
            },
            plain: self.plain_tcp,
            rdma: self.rdma.then_some(RdmaConfig { devices, addresses, traffic_class }),
        }
    }
}
