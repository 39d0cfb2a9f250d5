//! A job that generates nothing: its server answers once.

use super::Running;
use crate::guest::dialect::pooling;
use crate::guest::endpoint;
use crate::guest::reply::Reply;
use crate::guest::trouble::Trouble;
use protocol::controls::Task;
use protocol::prompt::{Finish, FinishReason, PromptSources, Refusal, StreamItem};
use std::sync::atomic::Ordering;

/// Longest answer: 2,048 vectors of 4,096 numbers take 170 MB as JSON.
const ANSWER_MAX: usize = 256 << 20;
/// Bytes of one item.
const PIECE: usize = 256 << 10;

impl Running {
    pub(super) async fn perform_task(&mut self) -> Result<Finish, Trouble> {
        let answer = endpoint::body(self.post().await?, ANSWER_MAX).await;
        let answer = answer.map_err(|error| Trouble::broke(&error))?;
        self.shared.progress.store(true, Ordering::Relaxed);
        if answer.len() >= ANSWER_MAX {
            let why = format!("the answer is over {} MiB; send fewer inputs", ANSWER_MAX >> 20);
            return Err(Trouble::Refused(Refusal::Unsupported(why)));
        }
        let output = match self.job.controls.options.task {
            Some(Task::Layout) => {
                let layout = self
                    .shared
                    .server
                    .dialect
                    .layout(&serde_json::from_slice(&answer).unwrap_or_default());
                layout.and_then(|it| Some((protocol::wire::encode(&it).ok()?, None)))
            }
            _ => pooling::read(answer),
        };
        let nonsense =
            || Trouble::Broke(Refusal::Failed("its server's answer has no results".into()));
        let (output, counted) = output.ok_or_else(nonsense)?;
        self.start(&Reply::default()).await;
        self.measure(self.uncached);
        for piece in output.chunks(PIECE) {
            self.send(StreamItem::Output(piece.to_vec())).await;
        }
        let prompt = PromptSources {
            computed: counted.unwrap_or(self.prompt_tokens),
            ..PromptSources::default()
        };
        Ok(Finish { reason: FinishReason::Length, prompt, output_tokens: 0 })
    }
}
