//! Nodes of an older release, their upgrade, and the rollback.

use crate::mail::Event;
use crate::world::World;
use protocol::id::NodeId;
use protocol::time::Span;
use protocol::wire::handshake::VERSION;

impl World {
    /// The newest wire version that a host's release speaks.
    pub(crate) fn version(&self, h: usize) -> u16 {
        self.hosts.get(h).map_or(VERSION, |host| host.version)
    }

    /// The version that a new connection from `h` to `node` agrees on.
    pub(crate) fn agreed(&mut self, h: usize, node: &NodeId) -> u16 {
        let there = self.live(h).and_then(|live| live.roster.get(node).copied());
        self.version(h).min(self.version(there.unwrap_or(h)))
    }

    pub(crate) fn release_weather(&mut self) {
        let f = &self.scenario.faults;
        let changes = [
            ("upgrades", f.upgrades_per_minute, VERSION),
            ("downgrades", f.downgrades_per_minute, f.older_wire()),
        ];
        for (kind, rate, version) in changes {
            // Operators may go back only until the level has risen.
            if self.strikes(kind, rate)
                && self.hosts.iter().all(|host| host.level <= version)
                && let Some(h) = self.victim(kind).filter(|h| self.version(*h) != version)
            {
                self.stop(h);
                if let Some(host) = self.hosts.get_mut(h) {
                    host.medium.close();
                    host.version = version;
                }
                let after = self.fates.of(kind).span(Span::millis(100), Span::secs(2));
                self.plan(self.now + after, Event::Start(h));
            }
        }
    }

    /// Saves the level that a host's gossip machine reports.
    pub(crate) fn keep_level(&mut self, h: usize, level: u16) {
        let Some(host) = self.hosts.get_mut(h) else { return };
        if level <= std::mem::replace(&mut host.level, level) || level > host.version {
            self.watch.found("wire", h, "the level did not rise, or rose above the node's version");
        }
    }
}
