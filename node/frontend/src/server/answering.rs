//! Has a prepared prompt served, and writes its answer whole or as a stream.

use super::speech::Speech;
use super::{App, Ready, json_response};
use crate::ahead::{Ahead, Said};
use crate::answer::{Answer, Next, Spoken, Untold};
use crate::error::ApiError;
use crate::journal::Recording;
use crate::keeper::Keeper;
use crate::prompt::session::Session;
use crate::record::SharedRecord;
use crate::sse;
use crate::stream::{Ending, Piece, Translator};
use axum::response::Response;
use protocol::id::RequestId;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;

impl App {
    pub(super) async fn answer(
        &self,
        id: &RequestId,
        ready: Ready,
        keeper: Keeper,
        (api_key, running): (String, Option<Arc<dyn Send + Sync>>),
        recording: &Recording,
        arrived: Instant,
    ) -> Result<Response, ApiError> {
        let Ready { ask, style, served, key, prepared } = ready;
        let extra = ask.nvext.extra;
        let want = crate::Want {
            key: Some(api_key),
            has_quota: running.is_some(),
            in_bytes: served.model.is_stand_in(),
            may_cut: !ask.stop.is_empty()
                || ask.extensions.text.stop_patterns.is_some()
                || !ask.parallel_calls,
            budget: prepared.budget,
            // The attempts of further choices would look like moves.
            record: if prepared.prompt.id == *id {
                SharedRecord::clone(recording)
            } else {
                SharedRecord::default()
            },
            ..ask.nvext.want(ask.stream)
        };
        let prompt = prepared.shape.prompt_tokens;
        let mut ahead = prepared.prompt.hints.speculative_prefill.then(|| {
            let session = Session {
                id: prepared.prompt.session.clone(),
                parent: prepared.prompt.hints.parent.clone(),
                ..Session::default()
            };
            Ahead {
                cluster: self.cluster.clone(),
                cache: self.cache.clone(),
                permits: self.ahead.clone(),
                ask: ask.clone(),
                served: served.clone(),
                key,
                tenant: prepared.prompt.tenant.clone(),
                session,
                priority: prepared.prompt.hints.priority,
                said: Said::default(),
            }
        });
        let translator = Translator::new(served.model.tokenizer(), prepared.shape);
        let miss = self.misses.note(&prepared.prompt, &ask.omitted, served.model.tokenizer());
        recording.with(|it| _ = it.miss.get_or_insert_with(|| miss.clone()));
        let spoken = Spoken {
            cache: self.cache.clone(),
            model: served.model.clone(),
            prompt: prepared.tokenised,
        };
        let returns = ask.nvext.hints.total_requests > Some(1);
        let told = Untold {
            extra,
            hints: prepared.outcomes,
            miss,
            spoken,
            running,
            returns,
            recording: recording.clone(),
        };
        let mut answer =
            Answer::new(&self.cluster, prepared.prompt, want, translator, told, arrived);
        let model = ask.model.clone().unwrap_or(served.name);
        let now = self.cluster.now_unix();
        let mut speech = Speech::new(style, &ask, id.to_string(), model, now, prompt);
        if !ask.stream {
            let (pieces, ending, nvext) = collect(&mut answer).await?;
            if let Some(mut ahead) = ahead.take() {
                pieces.iter().for_each(|piece| ahead.piece(piece));
                ahead.ended(&ending);
            }
            if answer.controls_applied() {
                speech.confirm_controls();
            }
            let mut body = speech.body(&pieces, &ending, nvext);
            if let Some(record) = speech.record(&body) {
                speech.kept(&mut body, &keeper.keep(record).await);
            }
            return Ok(json_response(&body));
        }
        if let Ok(first) = tokio::time::timeout(self.limits.commit_after, answer.first()).await {
            first?;
        }
        Ok(sse::response(answer, speech.writer(), keeper, ahead, self.limits.heartbeat))
    }
}

/// The whole answer. The connection drops this future when the client goes away.
async fn collect(answer: &mut Answer) -> Result<(Vec<Piece>, Ending, Option<Value>), ApiError> {
    let mut pieces = Vec::new();
    loop {
        match answer.next().await {
            Next::Began(_) => pieces.clear(),
            Next::Piece(piece) => pieces.push(piece),
            Next::Ended(ending, nvext) => return Ok((pieces, ending, nvext)),
            Next::Failed(refusal, _) => return Err(refusal.into()),
        }
    }
}
