//! Prompts that were in an engine when it crashed.

use protocol::hash::GRANULE;
use protocol::prompt::{Prompt, Refusal};
use protocol::time::{Span, Time};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// After so many crashes a prompt runs alone. One more, and it is known to be their cause.
pub(super) const ALONE_AFTER: u8 = 2;
/// How long crashes count against a prompt.
pub(super) const REMEMBERED: Span = Span::secs(600);
/// Prompts that are remembered; beyond it those with the fewest crashes are forgotten first.
const PROMPTS_MAX: usize = 4096;

type Table = BTreeMap<[u8; 32], (u8, Time)>;

/// Crashes by prompt, and until when they count.
#[derive(Debug, Default)]
pub(super) struct Crashes(Mutex<Table>);

/// Names a prompt without the `resumed` tokens at its end.
fn name(prompt: &Prompt, resumed: u32) -> [u8; 32] {
    let asked = prompt.tokens.len().saturating_sub(resumed as usize);
    let granules = asked / GRANULE;
    let last = granules.checked_sub(1).and_then(|last| prompt.prefix.get(last));
    let rest = prompt.tokens.get(granules * GRANULE..asked);
    let parts = (&prompt.tenant, &prompt.model, last, rest);
    *blake3::hash(&protocol::wire::encode(&parts).unwrap_or_default()).as_bytes()
}

impl Crashes {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many crashes the prompt was in, or its refusal if it caused them.
    pub(super) fn of(&self, prompt: &Prompt, resumed: u32, now: Time) -> Result<u8, Refusal> {
        let table = self.lock();
        if table.is_empty() {
            return Ok(0);
        }
        match table.get(&name(prompt, resumed)).filter(|(_, until)| now < *until) {
            None => Ok(0),
            Some((crashes, _)) if *crashes <= ALONE_AFTER => Ok(*crashes),
            Some((_, until)) => Err(Refusal::Banned { retry_after: until.since(now) }),
        }
    }

    /// Counts at least so many crashes against the prompt, for the time `lasts`.
    pub(super) fn note(&self, prompt: &Prompt, resumed: u32, crashes: u8, now: Time, lasts: Span) {
        let mut table = self.lock();
        table.retain(|_, (_, until)| now < *until);
        let entry = table.entry(name(prompt, resumed)).or_default();
        *entry = (crashes, now + lasts.min(REMEMBERED)).max(*entry);
        if table.len() > PROMPTS_MAX
            && let Some(least) =
                table.iter().min_by_key(|(_, entry)| **entry).map(|(name, _)| *name)
        {
            table.remove(&least);
        }
    }

    /// The prompt was answered to its end, so it is harmless.
    pub(super) fn clear(&self, prompt: &Prompt, resumed: u32) {
        self.lock().remove(&name(prompt, resumed));
    }
}
