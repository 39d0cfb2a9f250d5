//! The all-knowing router that placement is compared with. All nodes share it. It learns of each block
//! as it is stored, and looks into every engine before each request. Only the future is hidden from it.

use crate::host;
use crate::scenario::Scenario;
use crate::world::World;
use protocol::event::{BlockEvent, EventRun, MemberState, MemberView};
use protocol::id::{Incarnation, NodeId};
use protocol::machine::Machine;
use protocol::time::Span;
use router::{IndexReader, Loads, Policy, Router};
use std::sync::Arc;
use wiring::request::Context;

pub(crate) struct Central(Router, IndexReader, Loads);

impl Central {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        // An engine's load contains a request as soon as that has arrived.
        let covered_after = Span(scenario.network.delay_max_us * 1000);
        let params = router::Params { covered_after, ..host::params(scenario) };
        let config = router::Config::new(NodeId([0; 32]), Incarnation::default());
        let (router, index, loads) = Router::new(router::Config { params, ..config });
        Self(router, index, loads)
    }

    pub(crate) fn context(
        &self,
        me: (NodeId, Incarnation),
        policy: Policy,
        seed: u64,
    ) -> Arc<Context> {
        Arc::new(Context::new(me, (self.1.clone(), self.2.clone()), policy, seed))
    }
}

impl World {
    pub(crate) fn tell_central(&mut self, h: usize, effect: &kvstore::Out) {
        let (Some(Central(router, ..)), Some(host), kvstore::Out::Event(event)) =
            (&mut self.central, self.hosts.get(h), effect)
        else {
            return;
        };
        let run = match *event {
            BlockEvent::Stored { prefix, tokens: first, storage, holder } => {
                EventRun::Stored { storage, holder, first, hashes: vec![prefix] }
            }
            BlockEvent::Removed { prefix, tokens: first, storage, holder } => {
                EventRun::Removed { storage, holder, first, hashes: vec![prefix] }
            }
            BlockEvent::Cleared { holder } => EventRun::Cleared { holder },
        };
        router.apply(host.id, host.incarnation, &[run]);
    }

    pub(crate) fn refresh_central(&mut self) {
        for h in (0..self.hosts.len()).take(self.central.as_ref().map_or(0, |_| usize::MAX)) {
            let (now, mut engines) = (self.now, self.engine_reports(h));
            let Some(host) = self.hosts.get(h) else { continue };
            for report in &mut engines {
                let Some(live) = &host.live else { continue };
                let Some(engine) = live.engines.get(&report.engine).map(|it| &it.machine) else {
                    continue;
                };
                report.load = live.admission.stats().add_to(engine.load());
                // The rest of the running step, as the tokens that take so long.
                let rest = engine.step_ends().map_or(0.0, |end| end.since(now).as_ms());
                let rest = (rest * f64::from(report.load.prefill_rate) / 1e3) as u32;
                report.load.prefill_tokens = rest.max(report.load.prefill_tokens);
            }
            let view = MemberView {
                node: host.id,
                incarnation: host.incarnation,
                state: if engines.is_empty() { MemberState::Dead } else { MemberState::Alive },
                peering: Default::default(),
                version: Some(host.version),
                contact: host::contact(&self.scenario, h),
                profile: host::profile(&self.scenario, h),
                engines,
                owed_bytes: host.live.as_ref().map_or(0, |live| live.owed_bytes),
                blocks: [0; 3],
            };
            if let Some(Central(router, ..)) = &mut self.central {
                router.handle(now, router::In::Member(Box::new(view)), &mut Vec::new());
            }
        }
    }
}
