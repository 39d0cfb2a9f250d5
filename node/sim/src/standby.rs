//! Engines that stop when idle and start on demand, by the same machine as real ones.

use crate::host::{EngineBox, profile};
use crate::mail::{Event, Timer};
use crate::scenario::Cluster;
use crate::world::World;
use protocol::card::BlobDigest;
use protocol::id::{EngineId, Target};
use protocol::plan::{Profile, Standby};
use protocol::time::{Span, Time};
use wiring::standby::{In, Out, Scheduler, Settings, is_next};

/// That of a new process, whose engines run.
pub(crate) fn scheduler(cluster: &Cluster, now: Time) -> Scheduler {
    let (mut scheduler, idle) = (Scheduler::default(), Some(Span::millis(cluster.idle_ms)));
    for id in (0..cluster.engines).map(EngineId).filter(|_| cluster.idle_ms > 0) {
        scheduler.handle(now, id, In::Add(Settings { idle, group: None }), &mut Vec::new());
        scheduler.handle(now + Span::millis(cluster.start_ms), id, In::Started, &mut Vec::new());
    }
    scheduler
}

impl World {
    pub(crate) fn wake(&mut self, h: usize, target: Target) {
        let Some(to) =
            self.live(h).and_then(|live| live.roster.get(&target.node).copied().or(Some(h)))
        else {
            return;
        };
        if let Some(delay) = if to == h { Some(Span::ZERO) } else { self.call_delay(h, to) } {
            self.plan_for(to, self.now + delay, Event::Timer(Timer::Wake(target.engine)));
        }
    }

    pub(crate) fn standby_in(&mut self, h: usize, engine: EngineId, input: In) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(live) = self.live(h) else { return };
        live.standby.handle(now, engine, input, &mut out);
        for (id, order) in out {
            let Some(engine) = self.live(h).and_then(|live| live.engines.get_mut(&id)) else {
                continue;
            };
            engine.order = Some(order);
            if order == Out::Start {
                engine.life += 1;
                let up = Timer::EngineUp(id, engine.life);
                self.watch.figures.engine_starts += 1;
                self.timer(h, Span::millis(self.scenario.cluster.start_ms), up);
            }
        }
    }

    /// Tells the machine of the work here and in the site, stops the engines that have drained, and tells gossip.
    pub(crate) fn look_at_standby(&mut self, h: usize) {
        if self.scenario.cluster.idle_ms == 0 {
            return;
        }
        for id in (0..self.scenario.cluster.engines).map(EngineId) {
            let Some(live) = self.live(h) else { return };
            let Some(&EngineBox { order, alive, life, .. }) = live.engines.get(&id) else {
                continue;
            };
            let nodes = live.requests.loads.nodes();
            let views = nodes.values().map(|node| &node.view);
            let is_next =
                nodes.get(&live.requests.me).is_some_and(|own| is_next(&own.view, id, views));
            if live.runs.values().any(|it| it.run.engine() == id) {
                self.standby_in(h, id, In::Used);
            } else if order == Some(Out::Stop) {
                if alive {
                    self.engine_in(h, id, life, batch::mock::In::Restart);
                }
                self.standby_in(h, id, In::Stopped);
            }
            self.standby_in(h, id, In::Next(is_next));
        }
        let (now, profile) = (self.now, profile(&self.scenario, h));
        let Some(live) = self.live(h) else { return };
        let standby = live.engines.iter().filter_map(|(id, engine)| {
            let (state, start) = live.standby.state(*id, now)?;
            let report =
                engine.machine.config().spec.report(BlobDigest([0; 32]), Default::default());
            Some(Standby { report, state, start })
        });
        let profile = Profile { standby: standby.collect(), ..profile };
        self.gossip_in(h, gossip::In::Profile(Box::new(profile)));
    }
}
