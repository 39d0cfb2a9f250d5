//! Shortening a prompt that does not fit, for clients that ask for it.

use super::cache::{PrefixCache, Tokenised};
use super::client::Client;
use crate::ask::Ask;
use crate::cluster::ServedModel;
use crate::nvext::outcome::{Outcome, Verdict};
use protocol::hash::RoutingKey;
use serde_json::Value;
use std::sync::Arc;

/// A text that is cut to its last tokens may be so many times longer than the context.
pub(super) const CUT_TIMES: u32 = 16;
/// A history is cut at about so many places per context. Until the next is reached, turns stay cached.
const STEPS: usize = 3;
/// No tokenizer gets more bytes of a conversation into a token, on average.
const BYTES_PER_TOKEN_MAX: usize = 32;
/// Tells how many bytes a token has.
const SAMPLE: &str =
    "The test fails because src/main.rs:42 returns None, so I will read that file.";

/// Tokens that are left for the answer.
fn reserve(ask: &Ask, served: &ServedModel) -> u32 {
    ask.max_tokens.unwrap_or(served.context / 8).clamp(1, (served.context / 4).max(1))
}

/// Applies `truncate_prompt_tokens`.
pub(super) fn tokens(
    ask: &Ask,
    served: &ServedModel,
    key: &RoutingKey,
    all: Arc<Tokenised>,
) -> Arc<Tokenised> {
    let most = match ask.extensions.keep_tokens.filter(|_| !served.model.is_stand_in()) {
        None => return all,
        Some(0) => served.context.saturating_sub(reserve(ask, served)).max(1),
        Some(most) => most,
    } as usize;
    match all.tokens.len().saturating_sub(most) {
        0 => all,
        _ if ask.extensions.keeps_start => {
            Arc::new(Tokenised::whole(key, all.tokens[..most].to_vec()))
        }
        cut => Arc::new(Tokenised::whole(key, all.tokens[cut..].to_vec())),
    }
}

/// Leaves out the oldest turns after the instructions and the task, until the rest fits with its answer.
/// The places to cut at depend only on the messages before them, so later turns choose the same.
pub(crate) fn history(
    ask: &mut Ask,
    served: &ServedModel,
    key: &RoutingKey,
    cache: &PrefixCache,
    client: &Client,
) {
    // The listed context, because a server that renders messages has less room than its stand-in.
    let context = served.listed(served.context) as usize * served.scale() as usize;
    let room = context.saturating_sub((reserve(ask, served) as usize).min(context / 4));
    let step = (context * SAMPLE.len()
        / served.model.tokenizer().encode(SAMPLE, false).len().max(1)
        / STEPS)
        .max(1);
    let all = ask.messages.clone();
    let size = |message: &Value| message.to_string().len();
    let mut head = all.iter().take_while(|it| it["role"] == "system").count();
    head += usize::from(all.get(head).is_some_and(|it| it["role"] == "user" && size(it) <= step));
    let (mut cuts, mut bytes) = (vec![head], 0);
    for (nth, message) in all.iter().enumerate().skip(head) {
        // A result needs its call.
        if nth > head && message["role"] != "tool" && (bytes >= step || nth + 1 == all.len()) {
            cuts.push(nth);
            bytes = 0;
        }
        bytes += size(message);
    }
    let mut keep_from = |cut: usize| {
        ask.messages = [&all[..head], &all[cut..]].concat();
        let texts = ask.messages.iter().filter_map(|it| it["content"].as_str());
        texts.map(str::len).sum::<usize>() <= room * BYTES_PER_TOKEN_MAX
            && super::tokens(ask, served, key, cache, client)
                .is_ok_and(|tokens| tokens.len() <= room)
    };
    if keep_from(head) {
        return;
    }
    let first = cuts.partition_point(|cut| !keep_from(*cut));
    let cut = cuts[first.min(cuts.len() - 1)];
    keep_from(cut);
    if cut > head {
        ask.pins.clear();
        let why = format!("{} messages were left out, so that the rest fits", cut - head);
        ask.ignored.push(Outcome::new("truncation", Verdict::Clipped(why)));
    }
}
