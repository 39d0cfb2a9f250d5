//! Why a prompt was not cached as far as one would expect: where it left the earlier prompts of its
//! session, and what was found of the rest.
//!
//! Memory is bounded. The text around a divergence is shown only to the prompt's own tenant.

use crate::prompt::cache::common;
use model::Tokenizer;
use protocol::hash::{GRANULE, PrefixHash, Token};
use protocol::id::{RequestId, SessionId, TenantId};
use protocol::kv::Blocks;
use protocol::prompt::{Prompt, PromptSources};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// Earlier prompts of a session that a new one is compared with: harnesses mix prompts of several
/// kinds (turns, titles, summaries) in one session.
const LAST: usize = 4;
/// Memory for earlier prompts, in bytes.
const MEMORY: u64 = 64 << 20;
/// What a session takes beside its prompts.
const SESSION_BYTES: usize = 1024;
/// How long earlier prompts are kept.
const REMEMBERED: Duration = Duration::from_secs(3600);
/// Tokens shown on either side of a divergence.
const AROUND: usize = 16;
/// Tokens of the changed line that are shown on either side of the change.
const LINE: usize = 120;
/// Omitted lines that are shown.
const OMITTED: usize = 4;

/// An earlier prompt.
struct Earlier {
    request: RequestId,
    prefix: Arc<Vec<PrefixHash>>,
    tokens: Arc<Vec<Token>>,
}

type Session = Arc<Mutex<Vec<Earlier>>>;

/// The latest prompts of each session.
#[derive(Clone)]
pub(crate) struct Misses {
    sessions: moka::sync::Cache<(TenantId, SessionId), Session>,
}

/// What is known of one request.
pub(crate) struct Miss {
    session: Option<SessionId>,
    tokens: usize,
    /// Volatile lines that were left out of the prompt.
    omitted: Vec<String>,
    compared: Option<Compared>,
    found: OnceLock<Found>,
}

/// The earlier prompt that shares most.
struct Compared {
    with: RequestId,
    /// Whole granules of it, in tokens.
    length: usize,
    /// Whole granules that both begin with, in tokens.
    shared: usize,
    /// Text before and after the place where they part; `None` where one only goes on.
    parting: Option<(String, String)>,
    /// The first line that differs, in the earlier prompt and in this one.
    lines: Option<[String; 2]>,
}

/// What serving it found.
struct Found {
    sources: PromptSources,
    serving_node: String,
    outcome: String,
}

impl Misses {
    pub(crate) fn new() -> Self {
        let sessions = moka::sync::Cache::builder()
            .weigher(|_, session: &Session| {
                let earlier = session.lock().unwrap_or_else(PoisonError::into_inner);
                let bytes = |one: &Earlier| {
                    one.prefix.capacity() * size_of::<PrefixHash>()
                        + one.tokens.capacity() * size_of::<Token>()
                };
                let bytes = earlier.iter().map(bytes).sum::<usize>() + SESSION_BYTES;
                u32::try_from(bytes).unwrap_or(u32::MAX)
            })
            .max_capacity(MEMORY)
            .time_to_live(REMEMBERED)
            .build();
        Self { sessions }
    }

    /// Takes down a prompt that is about to be served.
    pub(crate) fn note(
        &self,
        prompt: &Prompt,
        omitted: &[Arc<str>],
        tokenizer: &Tokenizer,
    ) -> Arc<Miss> {
        let compared = prompt.session.as_ref().and_then(|session| {
            let key = (prompt.tenant.clone(), session.clone());
            let earlier: Session = self.sessions.get(&key).unwrap_or_default();
            let compared = {
                let mut earlier = earlier.lock().unwrap_or_else(PoisonError::into_inner);
                let compared = compare(&earlier, prompt, tokenizer);
                // A prompt replaces the one that it continues.
                if let Some(continued) = compared.as_ref().filter(|c| c.shared == c.length) {
                    earlier.retain(|earlier| earlier.request != continued.with);
                }
                if earlier.len() == LAST {
                    earlier.remove(0);
                }
                let (prefix, tokens) = (prompt.prefix.clone(), prompt.tokens.clone());
                earlier.push(Earlier { request: prompt.id, prefix, tokens });
                compared
            };
            // Weighed anew.
            self.sessions.insert(key, earlier);
            compared
        });
        Arc::new(Miss {
            session: prompt.session.clone(),
            tokens: prompt.tokens.len(),
            omitted: omitted.iter().take(OMITTED).map(|line| line.to_string()).collect(),
            compared,
            found: OnceLock::new(),
        })
    }

    pub(crate) fn forget(&self, purged: &Blocks) {
        for (key, _) in self.sessions.iter().filter(|(key, _)| covers(purged, &key.0, Some(&key.1)))
        {
            self.sessions.invalidate(&*key);
        }
    }
}

/// Whether a purge is about a session's prompts. One by prefix takes all of its tenant.
pub(crate) fn covers(purged: &Blocks, tenant: &TenantId, session: Option<&SessionId>) -> bool {
    match purged {
        Blocks::Prefix(of, _) => of == tenant,
        _ => Blocks::of_owner(tenant, session).contains(purged),
    }
}

fn compare(earlier: &[Earlier], prompt: &Prompt, tokenizer: &Tokenizer) -> Option<Compared> {
    // The latest of those that share most: one that is shorter than what another shares is not looked
    // at, which is most of them in a session that grows.
    let mut best: Option<(usize, &Earlier)> = None;
    for earlier in earlier.iter().rev() {
        if best.is_none_or(|(most, _)| earlier.prefix.len() > most) {
            let both = earlier.prefix.iter().zip(prompt.prefix.iter());
            let shared = both.take_while(|(a, b)| a == b).count();
            if best.is_none_or(|(most, _)| shared > most) {
                best = Some((shared, earlier));
            }
        }
    }
    let (granules, with) = best?;
    let shared = granules * GRANULE;
    let goes_on = granules == with.prefix.len() || granules == prompt.prefix.len();
    let parting = (!goes_on).then(|| {
        let text = |from: usize, to: usize| {
            let to = to.min(prompt.tokens.len());
            let tokens: &[Token] = prompt.tokens.get(from..to).unwrap_or_default();
            tokenizer.decode(tokens)
        };
        (text(shared.saturating_sub(AROUND), shared), text(shared, shared + GRANULE + AROUND))
    });
    let lines = parting
        .as_ref()
        .and_then(|_| changed_line([&with.tokens, &prompt.tokens], shared, tokenizer));
    Some(Compared {
        with: with.request,
        length: with.prefix.len() * GRANULE,
        shared,
        parting,
        lines,
    })
}

/// The line of each prompt where they first differ, within the granule that starts at `shared`.
/// `None` if the tokens are equal, so that the model or the cache salt differs.
fn changed_line(
    prompts: [&[Token]; 2],
    shared: usize,
    tokenizer: &Tokenizer,
) -> Option<[String; 2]> {
    let at = (shared..shared + GRANULE).find(|&at| prompts[0].get(at) != prompts[1].get(at))?;
    let texts = prompts.map(|tokens| {
        let around = tokens.get(at.saturating_sub(LINE)..tokens.len().min(at + LINE));
        // A control token ends a line too.
        let runs = around.unwrap_or_default().split(|token| tokenizer.is_special(*token));
        runs.map(|run| tokenizer.decode(run)).collect::<Vec<_>>().join("\n")
    });
    let equal = common(texts[0].as_bytes(), texts[1].as_bytes());
    let line = texts[0].bytes().take(equal).filter(|byte| *byte == b'\n').count();
    let lines = texts.map(|text| text.split('\n').nth(line).unwrap_or_default().to_owned());
    (lines[0] != lines[1]).then_some(lines)
}

impl Miss {
    /// Takes down what serving it found; only the first time counts.
    pub(crate) fn found(&self, sources: PromptSources, serving_node: &str, outcome: &str) {
        let (serving_node, outcome) = (serving_node.to_owned(), outcome.to_owned());
        let _ = self.found.set(Found { sources, serving_node, outcome });
    }

    /// The answer to the question.
    pub(crate) fn to_json(&self, shows_text: bool) -> Value {
        let compared = self.compared.as_ref().map(|compared| {
            json!({
                "request": compared.with.to_string(),
                "prompt_tokens": compared.length,
                "shared_tokens": compared.shared,
            })
        });
        let parting = self.compared.as_ref().and_then(|compared| {
            let (before, after) = compared.parting.as_ref()?;
            if !shows_text {
                return Some(json!({ "token": compared.shared, "within": GRANULE }));
            }
            Some(json!({
                "token": compared.shared,
                "within": GRANULE,
                "before": before,
                "after": after,
                "earlier_line": compared.lines.as_ref().map(|[earlier, _]| earlier),
                "line": compared.lines.as_ref().map(|[_, line]| line),
            }))
        });
        let found = self.found.get().map(|found| {
            let PromptSources { gpu, dram, nvme, peer, computed } = found.sources;
            json!({
                "cached_tokens": { "gpu": gpu, "dram": dram, "nvme": nvme, "peer": peer },
                "computed_tokens": computed,
                "serving_node": found.serving_node,
                "outcome": found.outcome,
            })
        });
        json!({
            "session": self.session.as_ref().map(SessionId::as_str),
            "prompt_tokens": self.tokens,
            "compared_with": compared,
            "first_divergence": parting,
            "found": found,
            "omitted_lines": if shows_text { &self.omitted[..] } else { &[] },
            "verdict": if shows_text { self.verdict() + &self.advice() } else { self.verdict() },
        })
    }

    /// Names the line that changed and those that were left out.
    fn advice(&self) -> String {
        let mut advice = String::new();
        if let Some([earlier, line]) = self.compared.as_ref().and_then(|c| c.lines.as_ref()) {
            advice = format!(
                " The line {earlier:?} became {line:?}. If it changes in every call, move it to \
                 the last message. If it is system text that the model does not need, add it to \
                 http.volatile_lines with * for the part that changes."
            );
        }
        if !self.omitted.is_empty() {
            advice += &format!(" Left out by http.volatile_lines: {:?}.", self.omitted);
        }
        advice
    }

    /// The verdict in a few words; `None` before it is served, and if all but its end was cached.
    pub(crate) fn cause(&self) -> Option<String> {
        let sources =
            self.found.get().map(|it| it.sources).filter(|it| it.computed as usize > GRANULE)?;
        Some(match &self.compared {
            None if self.session.is_none() => "no session id".into(),
            None => "first of its session here".into(),
            Some(it) if sources.cached() as usize + GRANULE < it.shared => {
                "evicted, or holder unknown".into()
            }
            Some(Compared { parting: Some(_), shared, .. }) => {
                format!("diverges at token {shared}")
            }
            Some(_) => "new tokens only".into(),
        })
    }

    /// In one sentence.
    fn verdict(&self) -> String {
        let Some(found) = self.found.get() else {
            return "The request has not been served yet.".into();
        };
        let cached = found.sources.cached() as usize;
        let Some(compared) = &self.compared else {
            let why = match &self.session {
                Some(_) => "The request is the first of its session on this node",
                None => "The request has no session id (header x-dynamo-session-id)",
            };
            return format!(
                "{why}, so there is nothing to compare it with; {cached} tokens were cached."
            );
        };
        let shared = compared.shared;
        // The last granule is computed anyway where the prompt ends with it.
        if cached + GRANULE < shared {
            return format!(
                "The prompt shares a prefix of {shared} tokens with request {}, but only \
                 {cached} were cached for {}: the other blocks were evicted, or that node did \
                 not know yet which peer holds them.",
                compared.with, found.serving_node,
            );
        }
        match &compared.parting {
            None => format!(
                "No miss: the prompt continues request {}, and {cached} tokens were cached.",
                compared.with
            ),
            Some(_) => format!(
                "The prompt diverges from request {} within the {GRANULE} tokens starting at \
                 position {shared}, so everything from there needed prefill. Of the {} tokens in \
                 the shared prefix, {cached} were cached.",
                compared.with, shared,
            ),
        }
    }
}

#[cfg(test)]
mod tests;
