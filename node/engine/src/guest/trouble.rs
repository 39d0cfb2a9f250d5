//! What a server's error means for the job that got it.

use super::Server;
use super::dialect::{Takes, llama_cpp};
use super::endpoint::cause;
use super::reply;
use protocol::prompt::Refusal;
use protocol::time::Span;

/// Words of errors about a prompt that is too long.
const TOO_LONG: [&str; 5] =
    ["context length", "context size", "maximum model length", "max_seq_len", "max_num_tokens"];

/// Why a job ends without an answer.
pub(super) enum Trouble {
    Refused(Refusal),
    /// The server may have crashed over it. If it lives, this is said.
    Broke(Refusal),
    /// The server's cache has no room for all that it runs.
    Full,
}

/// The two largest numbers in a server's error are what the request needs, and the context.
fn too_long(message: &str) -> Option<Refusal> {
    let numbers = message.split(|c: char| !c.is_ascii_digit()).filter_map(|it| it.parse().ok());
    let mut numbers: std::collections::BTreeSet<u32> = numbers.collect();
    let (tokens, context) = numbers.pop_last().zip(numbers.pop_last())?;
    Some(Refusal::TooLong { tokens, limit: context.saturating_sub(1) })
}

impl Trouble {
    pub(super) fn broke(error: &reqwest::Error) -> Self {
        tracing::info!(cause = cause(error), "the connection to the engine's server broke");
        if error.is_connect() { Self::Refused(Refusal::Gone) } else { Self::Broke(Refusal::Gone) }
    }

    /// `tokens` is the length of the job's prompt, or an estimate.
    pub(super) fn of(server: &Server, error: reply::Error, tokens: u32) -> Self {
        let (message, status) = (server.endpoint.without_key(&error.message), error.status);
        // llama.cpp says 500 of an input that is longer than its batch.
        if server.is_pooling()
            && (matches!(status, 400 | 404 | 413 | 422 | 501) || message.contains("too large"))
        {
            let why = match status {
                404 | 501 => {
                    "this model serves only one of /v1/embeddings and /v1/rerank; use the other"
                }
                _ => "the model's server refused the request",
            };
            return Self::Refused(Refusal::Unsupported(format!("{why}: {message}")));
        }
        let is_too_long =
            matches!(status, 0 | 400) && TOO_LONG.iter().any(|it| message.contains(it));
        // Without numbers, only a prompt that the node could not count is known to be too long.
        let estimated = (server.takes == Takes::Messages).then(|| Refusal::TooLong {
            tokens: tokens.max(server.context),
            limit: server.context.saturating_sub(1),
        });
        if let Some(refusal) = too_long(&message).or(estimated).filter(|_| is_too_long) {
            return Self::Refused(refusal);
        }
        match status {
            _ if message.contains(llama_cpp::CACHE_FULL) => Self::Full,
            429 | 503 => Self::Refused(Refusal::Busy { retry_after: Span::secs(1) }),
            400 | 422 => Self::Refused(Refusal::Unsupported(format!(
                "the model's server refused the request: {message}"
            ))),
            0 => Self::Broke(Refusal::Failed(message)),
            _ => Self::Broke(Refusal::Failed(format!("its server answered {status}: {message}"))),
        }
    }
}
