//! Requests that generate nothing. They are placed, queued, repeated and counted like all others.

use crate::cluster::{Cluster, ServedModel, Want};
use crate::keys::Caller;
use protocol::controls::{Controls, Options};
use protocol::hash::Token;
use protocol::id::RequestId;
use protocol::prompt::{Hints, Limits, Prompt, Refusal, Sampling, StreamItem};
use std::sync::Arc;

/// The answer to the task in `options`.
pub(crate) async fn perform(
    cluster: &dyn Cluster,
    (id, caller): (RequestId, &Caller),
    served: &ServedModel,
    tokens: Vec<Token>,
    options: Options,
    want: Want,
) -> Result<Vec<u8>, Refusal> {
    let prompt = Prompt {
        id,
        model: served.name.clone(),
        tenant: caller.id.clone(),
        session: None,
        tokens: Arc::new(tokens),
        prefix: Arc::default(),
        salt: None,
        sampling: Sampling::GREEDY,
        limits: Limits { max_tokens: 1, stop_tokens: Vec::new() },
        constraint: None,
        hints: Hints { priority: caller.priority, ..Hints::default() },
        controls: Controls { options, ..Controls::default() },
    };
    let record = want.record.clone();
    let (mut items, mut answer) = (cluster.serve(prompt, want).await?.items, Vec::new());
    loop {
        match items.recv().await.ok_or(Refusal::Gone)? {
            StreamItem::Output(bytes) => answer.extend(bytes),
            StreamItem::Resumed(_) => answer.clear(),
            StreamItem::Finished(finish) => {
                record.with(|it| it.prompt = finish.prompt);
                return Ok(answer);
            }
            StreamItem::Failed(refusal) => return Err(refusal),
            _ => {}
        }
    }
}
