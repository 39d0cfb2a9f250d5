//! Errors in the words of each dialect.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use protocol::prompt::Refusal;
use serde_json::{Value, json};

/// Whose words are spoken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dialect {
    /// Chat Completions, Completions and Responses.
    OpenAi,
    /// Messages.
    Anthropic,
}

/// What went wrong, apart from its words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The request is wrong.
    Invalid,
    /// The model is not served.
    NoModel,
    /// No such path.
    NoPath,
    /// The path exists, the method does not.
    NoMethod,
    /// A WebSocket was asked for. On this status Codex falls back to HTTP at once.
    NoUpgrade,
    /// What is named by its id is not there.
    NotFound,
    /// The response to go on from is not there.
    NoPrevious,
    /// The body is too large.
    TooLarge,
    /// The body stopped coming.
    Late,
    /// The prompt exceeds the context; lengths in tokens.
    TooLong {
        tokens: u32,
        /// Longest prompt.
        limit: u32,
        /// The prompt was not tokenised, and has more than `tokens`.
        more: bool,
    },
    /// No key, or none that is good.
    Unauthorised,
    /// The tenant is bound to other sites.
    WrongSite,
    /// The tenant has asked for more than its quota.
    RateLimited,
    /// No room now.
    Busy,
    /// No usable node now.
    NoTarget,
    /// The node that served it went away: nobody's mistake.
    Lost,
    /// Ours to repair.
    Failed,
}

impl Kind {
    /// For the log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Invalid | Self::NoPath | Self::NoMethod | Self::NoUpgrade => "bad_request",
            Self::NoModel => "unknown_model",
            Self::NotFound | Self::NoPrevious => "not_found",
            Self::TooLarge => "body_too_large",
            Self::Late => "body_too_slow",
            Self::TooLong { .. } => "prompt_too_long",
            Self::Unauthorised => "bad_key",
            Self::WrongSite => "wrong_site",
            Self::RateLimited => "over_quota",
            Self::Busy => "overloaded",
            Self::NoTarget => "no_engine",
            Self::Lost => "node_lost",
            Self::Failed => "server_error",
        }
    }
}

/// An error as a client meets it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ApiError {
    pub(crate) kind: Kind,
    pub(crate) message: String,
    /// Path of the field that is wrong.
    pub(crate) param: Option<String>,
    /// Seconds.
    pub(crate) retry_after: Option<u64>,
}

/// Stands for the field that the prompt is made of, which differs between the dialects.
const PROMPT: &str = "messages";

/// What a client is told whose node was killed, restarted or left.
const LOST: &str =
    "the node or engine serving this request was lost, has restarted or is leaving; try again";

impl ApiError {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), param: None, retry_after: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::Invalid, message)
    }

    /// `path` is wrong because of `why`.
    pub(crate) fn field(path: &str, why: impl std::fmt::Display) -> Self {
        Self { param: Some(path.to_owned()), ..Self::invalid(format!("{path}: {why}")) }
    }

    /// The same about a request whose prompt is made of the field `field`.
    pub(crate) fn about(mut self, field: &str) -> Self {
        if matches!(self.kind, Kind::TooLong { .. }) || self.param.as_deref() == Some(PROMPT) {
            self.param = Some(field.to_owned());
        }
        self
    }

    /// The prompt as a whole is wrong because of `why`.
    pub(crate) fn prompt(why: impl Into<String>) -> Self {
        Self { param: Some(PROMPT.to_owned()), ..Self::invalid(why) }
    }

    /// A prompt that was not tokenised has more than `tokens` tokens.
    pub(crate) fn far_too_long(tokens: u32, limit: u32) -> Self {
        let message = format!("prompt is too long: more than {tokens} tokens > {limit} maximum");
        Self::new(Kind::TooLong { tokens, limit, more: true }, message)
    }

    pub(crate) fn no_model(asked: &str, served: &[String]) -> Self {
        let served = if served.is_empty() { "none".to_owned() } else { served.join(", ") };
        let message = if asked.is_empty() {
            format!("no model is named in the request; served models: {served}")
        } else {
            format!("the model `{asked}` does not exist here; served models: {served}")
        };
        Self { param: Some("model".into()), ..Self::new(Kind::NoModel, message) }
    }

    /// The model is another node's, and its tokenizer is on the way here.
    pub(crate) fn awaited(asked: &str, served: &[String]) -> Self {
        let served = if served.is_empty() { "none".to_owned() } else { served.join(", ") };
        let asked = match asked {
            "" => "the default model".to_owned(),
            named => format!("the model `{named}`"),
        };
        let message = format!(
            "{asked} is not known here yet (known models: {served}): this node is still \
             loading an engine, discovering its peers' models or fetching the tokenizer; retry in a second"
        );
        Self { retry_after: Some(1), ..Self::new(Kind::NoTarget, message) }
    }

    pub(crate) fn status(&self, dialect: Dialect) -> StatusCode {
        let overloaded = StatusCode::from_u16(529).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
        match (self.kind, dialect) {
            (Kind::Invalid | Kind::TooLong { .. } | Kind::NoPrevious, _) => StatusCode::BAD_REQUEST,
            (Kind::NoModel | Kind::NoPath | Kind::NotFound, _) => StatusCode::NOT_FOUND,
            (Kind::NoMethod, _) => StatusCode::METHOD_NOT_ALLOWED,
            (Kind::NoUpgrade, _) => StatusCode::UPGRADE_REQUIRED,
            (Kind::TooLarge, _) => StatusCode::PAYLOAD_TOO_LARGE,
            (Kind::Late, _) => StatusCode::REQUEST_TIMEOUT,
            (Kind::Unauthorised, _) => StatusCode::UNAUTHORIZED,
            (Kind::WrongSite, _) => StatusCode::FORBIDDEN,
            (Kind::RateLimited, _) => StatusCode::TOO_MANY_REQUESTS,
            (Kind::Busy, Dialect::Anthropic) => overloaded,
            (Kind::Busy, Dialect::OpenAi) | (Kind::NoTarget | Kind::Lost, _) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            (Kind::Failed, _) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// The words for a prompt that is too long are those that harnesses recognise.
    fn words(&self, dialect: Dialect) -> String {
        match (self.kind, dialect) {
            (Kind::TooLong { tokens, limit, more }, Dialect::OpenAi) => format!(
                "This model's maximum context length is {} tokens. However, your messages \
                 resulted in {}{tokens} tokens. Please reduce the length of the messages.",
                limit.saturating_add(1),
                if more { "more than " } else { "" },
            ),
            _ => self.message.clone(),
        }
    }

    fn openai(&self) -> Value {
        let (kind, code) = match self.kind {
            Kind::Invalid | Kind::TooLarge | Kind::Late | Kind::NotFound | Kind::NoUpgrade => {
                ("invalid_request_error", None)
            }
            Kind::NoPrevious => ("invalid_request_error", Some("previous_response_not_found")),
            Kind::NoModel => ("invalid_request_error", Some("model_not_found")),
            Kind::NoPath => ("invalid_request_error", Some("unknown_url")),
            Kind::NoMethod => ("invalid_request_error", Some("method_not_allowed")),
            Kind::TooLong { .. } => ("invalid_request_error", Some("context_length_exceeded")),
            Kind::Unauthorised => ("invalid_request_error", Some("invalid_api_key")),
            Kind::WrongSite => ("invalid_request_error", Some("wrong_site")),
            Kind::RateLimited => ("rate_limit_error", Some("rate_limit_exceeded")),
            Kind::Busy => ("overloaded_error", Some("overloaded")),
            Kind::NoTarget => ("server_error", Some("no_target")),
            Kind::Lost | Kind::Failed => ("server_error", Some("server_error")),
        };
        let param = self.param.as_deref();
        let message = self.words(Dialect::OpenAi);
        json!({ "error": { "message": message, "type": kind, "param": param, "code": code } })
    }

    fn anthropic(&self, request: &str, streaming: bool) -> Value {
        let kind = match self.kind {
            Kind::Invalid
            | Kind::TooLong { .. }
            | Kind::NoMethod
            | Kind::NoUpgrade
            | Kind::NoPrevious => "invalid_request_error",
            Kind::NoModel | Kind::NoPath | Kind::NotFound => "not_found_error",
            Kind::TooLarge => "request_too_large",
            Kind::Late => "timeout_error",
            Kind::Unauthorised => "authentication_error",
            Kind::WrongSite => "permission_error",
            Kind::RateLimited => "rate_limit_error",
            Kind::Busy | Kind::NoTarget | Kind::Lost => "overloaded_error",
            // Within a stream this is the type that clients take as "try again".
            Kind::Failed if streaming => "overloaded_error",
            Kind::Failed => "api_error",
        };
        let message = self.words(Dialect::Anthropic);
        json!({
            "type": "error",
            "error": { "type": kind, "message": message },
            "request_id": request,
        })
    }

    /// The code of a failed Responses answer.
    pub(crate) fn response_code(&self) -> &'static str {
        match self.kind {
            Kind::Busy | Kind::RateLimited => "rate_limit_exceeded",
            Kind::Invalid | Kind::TooLong { .. } | Kind::TooLarge => "invalid_prompt",
            _ => "server_error",
        }
    }

    /// The body, also of an error event inside a stream.
    pub(crate) fn body(&self, dialect: Dialect, request: &str, streaming: bool) -> Value {
        match dialect {
            Dialect::OpenAi => self.openai(),
            Dialect::Anthropic => self.anthropic(request, streaming),
        }
    }

    /// The whole response.
    pub(crate) fn response(&self, dialect: Dialect, request: &str) -> Response {
        let mut response =
            Response::new(Body::from(self.body(dialect, request, false).to_string()));
        *response.status_mut() = self.status(dialect);
        response.extensions_mut().insert(self.kind);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let message = match &refusal {
            Refusal::Gone => LOST.to_owned(),
            Refusal::NoTarget { .. } => format!(
                "{refusal}, or none that nvext.target and the tenant's sites allow; retry, or see `dynamo-node status`"
            ),
            other => other.to_string(),
        };
        let (kind, retry_after) = match refusal {
            Refusal::Busy { retry_after } => {
                let seconds = (retry_after.as_ms() / 1000.0).ceil().max(1.0);
                (Kind::Busy, Some(seconds as u64))
            }
            Refusal::TooSlow(_) => (Kind::Busy, Some(1)),
            Refusal::NoTarget { .. } => (Kind::NoTarget, Some(1)),
            Refusal::NotStarted(..) => (Kind::NoTarget, Some(10)),
            Refusal::Gone => (Kind::Lost, Some(1)),
            Refusal::TooLong { tokens, limit } => {
                (Kind::TooLong { tokens, limit, more: false }, None)
            }
            Refusal::Failed(_) => (Kind::Failed, None),
            Refusal::Crashed(_) => (Kind::Lost, Some(1)),
            // Clients retry anything else at once.
            Refusal::Banned { .. } | Refusal::Unsupported(_) => (Kind::Invalid, None),
        };
        Self { retry_after, ..Self::new(kind, message) }
    }
}

#[cfg(test)]
mod tests;
