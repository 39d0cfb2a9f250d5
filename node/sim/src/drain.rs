//! Nodes that stop in order, by the same machine as real ones, and come back.

use crate::mail::{Event, Timer};
use crate::world::World;
use protocol::time::Span;
use wiring::drain::{Drain, Out, Work};
use wiring::{Delivery, Input};

/// Longest wait for requests.
const WITHIN: Span = Span::secs(8);

impl World {
    pub(crate) fn begin_drain(&mut self, h: usize) {
        let now = self.now;
        let Some(live) = self.live(h).filter(|live| live.drain.is_none()) else { return };
        live.drain = Some(Drain::new(now, WITHIN));
        self.watch.figures.drains += 1;
        self.timer(h, Span::ZERO, Timer::Drain);
    }

    /// Advances a drain: at its deadline, or because its records are `handed_over`.
    pub(crate) fn advance_drain(&mut self, h: usize, handed_over: bool) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(live) = self.live(h) else { return };
        let Some(drain) = &mut live.drain else { return };
        let (attempts, earlier) = (live.runs.len() as u64, live.asks.len() as u64);
        let before = drain.deadline();
        if handed_over {
            drain.handed_over(now, &mut out);
        }
        drain.tick(
            now,
            Work { attempts, earlier, later: 0, owed_bytes: live.owed_bytes },
            &mut out,
        );
        let deadline = drain.deadline();
        if deadline != before {
            self.timer(h, deadline.since(now), Timer::Drain);
        }
        for effect in out {
            match effect {
                Out::Send(input) => {
                    // Others may forget it from its goodbye on.
                    if let (Input::Gossip(gossip::In::Leave), Some(host)) =
                        (&*input, self.hosts.get(h))
                    {
                        self.watch.members.ends(now, (host.id, host.incarnation));
                    }
                    self.dispatch(h, Delivery::Local(*input));
                }
                Out::Stop => {
                    self.stop(h);
                    self.hosts.get_mut(h).into_iter().for_each(|host| host.medium.close());
                    let after = self.fates.of("drains").span(Span::millis(100), Span::secs(2));
                    self.plan(now + after, Event::Start(h));
                }
                // Simulated clients avoid a node from the start of its drain.
                Out::CloseListener | Out::CloseIdle | Out::Unfinished(_) | Out::NotHandedOver => {}
            }
        }
    }
}
