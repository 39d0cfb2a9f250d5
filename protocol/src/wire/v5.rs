//! Translations to and from wire version 5 (release 7366b15). Its requests have no controls and
//! continue no answers, and it knows fewer refusals. All its other frames are also valid in version 6.

use super::{WireError, serve};
use crate::constraint::Constraint;
use crate::controls::Controls;
use crate::hash::{ClientSalt, PrefixHash, Token};
use crate::id::{RequestId, SessionId, TenantId};
use crate::plan::Placed;
use crate::prompt::{Hints, Limits, Prompt, Refusal, Sampling, StreamItem};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(super) const VERSION: u16 = 5;

#[derive(Serialize, Deserialize)]
pub(super) struct ServeRequest {
    id: RequestId,
    model: String,
    tenant: TenantId,
    session: Option<SessionId>,
    #[serde(with = "super::packed::tokens")]
    tokens: Arc<Vec<Token>>,
    #[serde(with = "super::packed::names")]
    prefix: Arc<Vec<PrefixHash>>,
    salt: Option<ClientSalt>,
    sampling: Sampling,
    limits: Limits,
    constraint: Option<Constraint>,
    hints: Hints,
    placed: Placed,
    bounced: bool,
}

pub(super) fn downgrade(request: &serve::ServeRequest) -> Result<ServeRequest, WireError> {
    let serve::ServeRequest { prompt, placed, bounced, resumed, .. } = request.clone();
    // The answer so far becomes a part of the prompt, which only a grammar would notice.
    if resumed > 0 && prompt.constraint.is_some() {
        return Err(WireError::TooNew(VERSION));
    }
    Ok(ServeRequest {
        id: prompt.id,
        model: prompt.model,
        tenant: prompt.tenant,
        session: prompt.session,
        tokens: prompt.tokens,
        prefix: prompt.prefix,
        salt: prompt.salt,
        sampling: prompt.sampling,
        limits: prompt.limits,
        constraint: prompt.constraint,
        hints: prompt.hints,
        placed,
        bounced,
    })
}

pub(super) fn upgrade(old: ServeRequest) -> serve::ServeRequest {
    let prompt = Prompt {
        id: old.id,
        model: old.model,
        tenant: old.tenant,
        session: old.session,
        tokens: old.tokens,
        prefix: old.prefix,
        salt: old.salt,
        sampling: old.sampling,
        limits: old.limits,
        constraint: old.constraint,
        hints: old.hints,
        controls: Controls::default(),
    };
    serve::ServeRequest { bounced: old.bounced, ..serve::ServeRequest::first(prompt, old.placed) }
}

pub(super) fn answer(answer: serve::ServeAnswer) -> Option<serve::ServeAnswer> {
    use serve::ServeAnswer::{Item, Refused};
    let known = |refusal| match refusal {
        Refusal::Crashed(why) | Refusal::Unsupported(why) => Refusal::Failed(why),
        Refusal::Banned { .. } => Refusal::Failed(refusal.to_string()),
        refusal => refusal,
    };
    match answer {
        Refused(refusal) => Some(Refused(known(refusal))),
        Item(StreamItem::Failed(refusal)) => Some(Item(StreamItem::Failed(known(refusal)))),
        Item(
            StreamItem::Resumed(_)
            | StreamItem::Logprobs(_)
            | StreamItem::Ignored(_)
            | StreamItem::Output(_)
            | StreamItem::PinsEnd(_)
            | StreamItem::NoPins
            | StreamItem::Held(_),
        ) => None,
        answer => Some(answer),
    }
}
