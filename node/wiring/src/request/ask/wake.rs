//! A request whose model has no running engine waits for one on standby.

use super::{Ask, Out};
use crate::standby::WAKE_EVERY;
use protocol::plan::StandbyState;
use protocol::prompt::{Prompt, Refusal};
use protocol::time::Time;

impl Ask {
    /// True if the request waits for such an engine, or has ended because none starts. The engine's node bounds
    /// the wait.
    pub(super) fn wake(&mut self, prompt: &Prompt, now: Time, out: &mut Vec<Out>) -> bool {
        match self.context.price(prompt, &self.route, &self.barred(), now).standby() {
            // Its heartbeat is on the way, or it has refused this request.
            None | Some((_, StandbyState::Running)) => return false,
            Some((target, StandbyState::Failed)) => {
                self.fail(Refusal::NotStarted(prompt.model.clone(), target.node), out);
            }
            Some((target, _)) => {
                self.looks = 0;
                // From here on it is as patient as after a setback, and is not refused for the time that it has waited.
                self.prompt.hints.patience = Default::default();
                self.refusal.get_or_insert(Refusal::Gone);
                if self.woke.is_none_or(|last| now.since(last) >= WAKE_EVERY) {
                    self.woke = Some(now);
                    out.push(Out::Wake(target));
                }
            }
        }
        true
    }
}
