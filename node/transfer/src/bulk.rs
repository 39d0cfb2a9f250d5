//! `dn-bulk/1`: TCP connections that carry only blocks. A reader keeps several to each holder, and each moves and
//! verifies its batch on a thread of its own.
//!
//! TLS proves who is at the other end and yields the keys of the [`records`]. Block bytes go in those records,
//! unencrypted, or by RDMA. Where there is no such connection, blocks go on a `dn-blocks/1` stream.

pub(crate) mod dial;
pub(crate) mod pool;
pub(crate) mod read;
pub(crate) mod records;
pub(crate) mod serve;

use std::net::SocketAddr;
use std::time::Duration;

/// A reader keeps an idle connection for so long, and a holder twice as long.
pub(crate) const KEPT: Duration = Duration::from_secs(60);

/// What carries the block bytes of a bulk connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Carrier {
    /// The connection itself, with AES-GCM.
    Encrypted,
    /// The connection itself.
    Plain,
    /// A queue pair beside it.
    Rdma,
}

impl Carrier {
    /// Its name, as `status` and metrics show it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Encrypted => "encrypted-tcp",
            Self::Plain => "plain-tcp",
            Self::Rdma => "rdma",
        }
    }

    fn over_tcp(plain: bool) -> Self {
        if plain { Self::Plain } else { Self::Encrypted }
    }
}

/// The bulk connections to one holder.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct BulkStats {
    /// That of the last batch or connection; `None` if none can be made.
    pub carrier: Option<Carrier>,
    /// The fastest of the holder's addresses.
    pub address: Option<SocketAddr>,
    /// Open now.
    pub connections: usize,
    /// Why the path is slower than configured, with the remedy.
    pub why: Option<String>,
    /// By how much the holder's wall clock is ahead of this one.
    pub clock_ahead_ms: Option<i64>,
}
