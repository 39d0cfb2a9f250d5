//! The shell of a mock engine: its steps in virtual time, its bytes in the node's DRAM.

use crate::mail::{Mail, Timer};
use crate::world::World;
use batch::Out;
use batch::mock::In;
use protocol::block::ContentDigest;
use protocol::card::BlobDigest;
use protocol::event::EngineReport;
use protocol::id::EngineId;
use protocol::machine::Machine;
use protocol::op::EngineEvent;
use protocol::time::Span;
use wiring::request::run;
use wiring::standby;

impl World {
    /// Puts something into the inbox of an engine's present process.
    pub(crate) fn tell_engine(&mut self, h: usize, engine: EngineId, input: In) {
        let Some(live) = self.live(h) else { return };
        let Some(life) = live.engines.get(&engine).map(|engine| engine.life) else { return };
        self.mail(h, Mail::Engine(engine, life, Box::new(input)));
    }

    pub(crate) fn engine_in(&mut self, h: usize, engine: EngineId, life: u32, input: In) {
        let now = self.now;
        let Some(live) = self.live(h) else { return };
        let Some(found) = live.engines.get_mut(&engine) else { return };
        if found.life != life {
            // The process it was meant for has died, with what was in its inbox.
            if let In::Submit(job) = input {
                self.job_done(h, job.grant.lease);
            }
            return;
        }
        let mut out = Vec::new();
        found.machine.handle(now, input, &mut out);
        self.engine_out(h, engine, out);
    }

    pub(crate) fn engine_tick(&mut self, h: usize, engine: EngineId) {
        self.engine_out(h, engine, Vec::new());
    }

    /// Does what the engine wants, and what is due now.
    fn engine_out(&mut self, h: usize, engine: EngineId, mut out: Vec<Out>) {
        let now = self.now;
        let Some(live) = self.live(h) else { return };
        let Some(found) = live.engines.get_mut(&engine) else { return };
        while found.machine.deadline().is_some_and(|at| at <= now) {
            found.machine.tick(now, &mut out);
        }
        for effect in out {
            match effect {
                Out::Item(lease, item) => self.lease_in(h, lease, run::In::Item(item)),
                Out::Refused(lease, refusal) => {
                    self.lease_in(h, lease, run::In::Submitted(Err(refusal)));
                }
                Out::Event(event) => self.engine_event(h, engine, event),
                Out::Done(lease) => self.job_done(h, lease),
                copy @ (Out::Write { .. } | Out::Read { .. }) => self.begin_copy(h, engine, copy),
            }
        }
        self.watch_engine(h, engine);
        self.arm_engine(h, engine);
    }

    fn engine_event(&mut self, h: usize, engine: EngineId, event: EngineEvent) {
        let now = self.now;
        let Some(found) = self.live(h).and_then(|live| live.engines.get_mut(&engine)) else {
            return;
        };
        match &event {
            EngineEvent::Load(load) => found.load = *load,
            EngineEvent::Died(why) => {
                found.alive = false;
                found.life += 1;
                let (life, wait) = (found.life, found.backoff.after(now.since(found.up_since)));
                self.timer(h, wait, Timer::EngineUp(engine, life));
                self.end_runs(h, engine, why);
            }
            _ => {}
        }
        self.mail(h, Mail::Store(Box::new(kvstore::In::Engine(engine, event))));
    }

    pub(crate) fn engine_up(&mut self, h: usize, engine: EngineId, life: u32) {
        let now = self.now;
        let Some(live) = self.live(h) else { return };
        let Some(found) = live.engines.get_mut(&engine) else { return };
        if found.life == life && found.order != Some(standby::Out::Stop) {
            (found.alive, found.up_since) = (true, now);
            found.load = found.machine.load();
            let was_ordered = found.order.take().is_some();
            self.mail(h, Mail::Store(Box::new(kvstore::In::EngineUp(engine))));
            if was_ordered {
                self.standby_in(h, engine, standby::In::Started);
            }
        }
    }

    /// Kills an engine's process.
    pub(crate) fn kill_engine(&mut self, h: usize, engine: EngineId) {
        let Some(live) = self.live(h) else { return };
        if let Some(found) = live.engines.get(&engine).filter(|found| found.alive) {
            let life = found.life;
            let with = self.requests_in(h, engine);
            self.watch.engine_dies(&with);
            self.engine_in(h, engine, life, In::Restart);
        }
    }

    fn begin_copy(&mut self, h: usize, engine: EngineId, copy: Out) {
        let Some(live) = self.live(h) else { return };
        let Some(life) = live.engines.get(&engine).map(|engine| engine.life) else { return };
        let late = if self.stormy { self.scenario.faults.late_writes_ms } else { 0 };
        let most = if self.fates.of("late").share(if late > 0 { 0.1 } else { 0.0 }) {
            Span::millis(late)
        } else {
            Span(200_000)
        };
        self.plant_late_copy(h, engine, life, &copy);
        let takes = self.fates.of("copies").span(Span(10_000), most.max(Span(10_000)));
        self.mail_after(h, takes, Mail::Copy(engine, life, Box::new(copy)));
    }

    /// Copies bytes between an engine and DRAM.
    pub(crate) fn copy(&mut self, h: usize, engine: EngineId, life: u32, copy: Out) {
        let (now, trusting) = (self.now, self.plant_trusts_dram());
        let Some(live) = self.live(h) else { return };
        let Some(found) = live.engines.get_mut(&engine).filter(|found| found.life == life) else {
            return; // it died with the process
        };
        let mut out = Vec::new();
        match copy {
            Out::Write { op, from, to } => {
                let bytes = live.dram.writer(to).ok();
                let written = bytes.is_some();
                found.machine.copy_out(op, from, bytes, &mut out);
                if written {
                    self.watch_write(h, to);
                }
            }
            Out::Read { op, from, digest } => {
                let bytes = live.dram.reader(from).ok();
                let digest = bytes.filter(|_| trusting).map_or(digest, ContentDigest::of);
                found.machine.copy_in(now, op, bytes, digest, &mut out);
            }
            _ => {}
        }
        self.engine_out(h, engine, out);
    }

    /// What the heartbeat says of the engines: their own load, and what waits for them here.
    pub(crate) fn engine_reports(&mut self, h: usize) -> Vec<EngineReport> {
        let Some(live) = self.live(h) else { return Vec::new() };
        let report = |engine: &crate::host::EngineBox| {
            let load = live.admission.stats().add_to(engine.load);
            engine.machine.config().spec.report(BlobDigest([0; 32]), load)
        };
        live.engines
            .values()
            .filter(|engine| engine.alive && engine.order.is_none())
            .map(report)
            .collect()
    }
}
