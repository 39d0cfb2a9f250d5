//! NAT, and the hubs that carry streams and calls to the nodes behind it. No hole is ever punched.

use crate::host::site;
use crate::world::World;
use protocol::time::Span;

impl World {
    /// How `from` reaches `to` now: directly, or through the host returned. `None` if it does not.
    pub(crate) fn relay(&self, from: usize, to: usize) -> Option<Option<usize>> {
        let network = &self.scenario.network;
        if network.can_dial(from, to) {
            return self.net.is_open(from, to).then_some(None);
        }
        let live = |h: usize| self.hosts.get(h)?.live.as_ref();
        let (caller, callee, site) = (live(from)?, live(to)?, site(&self.scenario, to));
        let uplinks = callee.topology.relays_of(&site);
        let own = self.hosts.get(from).map(|host| &host.id);
        if own.is_some_and(|id| uplinks.contains(id)) && self.net.is_open(from, to) {
            return Some(None);
        }
        let hubs = caller.topology.relays_of(&site).iter().filter(|hub| uplinks.contains(hub));
        let works = |hub: &usize| {
            let reaches = |end| network.can_dial(end, *hub) && self.net.is_open(end, *hub);
            self.is_up(*hub) && reaches(from) && reaches(to)
        };
        hubs.filter_map(|hub| caller.roster.get(hub).copied()).find(works).map(Some)
    }

    /// How long a call or its reply takes between a caller and another host; `None` if it does not arrive.
    pub(crate) fn call_delay(&mut self, caller: usize, to: usize) -> Option<Span> {
        let lost = self.stormy && self.fates.of("calls").share(self.scenario.faults.frame_loss);
        let relay = self.relay(caller, to).filter(|_| !lost)?;
        Some(self.net.delay_through(caller, relay, to))
    }

    /// A host has stopped, and with it the streams that it relayed.
    pub(crate) fn relay_stopped(&mut self, h: usize) {
        for stream in self.net.streams_through(h) {
            self.break_stream(stream, self.net.idle());
        }
    }
}
