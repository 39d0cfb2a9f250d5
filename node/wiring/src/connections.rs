//! The gossip connections to one identity, and the wire version that they can carry.
//!
//! The gossip machine knows one version for each member and addresses frames to its identity. But a
//! frame can reach another process than the one that greeted the machine: a twin, or a successor that
//! connected while the frame was on its way to the rim. Either may be of an older release.

use protocol::wire::gossip::Direct;
use protocol::wire::handshake::VERSION_MIN;
use std::collections::BTreeMap;

/// The open connections to one identity, each named by a `C`.
#[derive(Debug)]
pub struct Connections<C> {
    /// With the version in the `Hello` that came on it. A process greets on only one of its connections.
    open: BTreeMap<C, Option<u16>>,
    /// The version in the latest `Hello`, for when the connection that brought it has closed.
    latest: Option<u16>,
}

impl<C> Default for Connections<C> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), latest: None }
    }
}

impl<C: Ord> Connections<C> {
    /// How many are open.
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Those that are, in order.
    pub fn all(&self) -> impl Iterator<Item = &C> {
        self.open.keys()
    }

    /// A connection is made.
    pub fn opened(&mut self, connection: C) {
        self.open.insert(connection, None);
    }

    /// A connection has ended.
    pub fn closed(&mut self, connection: &C) {
        self.open.remove(connection);
        self.latest.take_if(|_| self.open.is_empty());
    }

    /// A frame has come on a connection.
    pub fn heard(&mut self, connection: &C, frame: &Direct) {
        if let (Direct::Hello(hello), Some(version)) = (frame, self.open.get_mut(connection)) {
            *version = Some(hello.version);
            self.latest = *version;
        }
    }

    /// Whether every process that has greeted can decode the frame. A sender cannot choose among them.
    pub fn can_carry(&self, frame: &Direct) -> bool {
        let least = self.open.values().flatten().min().copied();
        since(frame) <= least.or(self.latest).unwrap_or(VERSION_MIN)
    }
}

/// The oldest wire version that has the frame.
fn since(frame: &Direct) -> u16 {
    match frame {
        Direct::Hello(_)
        | Direct::Members(_)
        | Direct::Batches(_)
        | Direct::Want { .. }
        | Direct::WantSnapshot { .. }
        | Direct::Snapshots(_)
        | Direct::Goodbye { .. }
        | Direct::Probe { .. }
        | Direct::Ack { .. }
        | Direct::ProbeFor { .. }
        | Direct::Echo(_)
        | Direct::Heard(_)
        | Direct::Suspects(_)
        | Direct::WantBuckets(_)
        | Direct::Buckets(_)
        | Direct::State(_) => 5,
        Direct::Level(_) | Direct::Profile(_) | Direct::Placed(_) => 6,
        Direct::Tenants(_)
        | Direct::Sketch(_)
        | Direct::Summaries(_)
        | Direct::SummariesDigest(_)
        | Direct::Heads(_)
        | Direct::WholeProfile(_) => 7,
    }
}

#[cfg(test)]
mod tests;
