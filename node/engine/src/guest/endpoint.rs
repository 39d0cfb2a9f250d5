//! Requests to a server, with errors that name a remedy.

use super::reply;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Longest wait for the answer to a question about the server.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Longest wait for a server that loads a model on demand.
pub(super) const LOAD_WITHIN: Duration = Duration::from_secs(600);
/// Most bytes that are read of an answer that is not streamed.
pub(super) const ANSWER_MAX: usize = 8 << 20;

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{message}; {help}")]
pub struct ServerError {
    /// The cause.
    pub message: String,
    /// The remedy.
    pub help: &'static str,
    /// The HTTP status of its answer; 0 without one.
    pub(super) status: u16,
}

impl ServerError {
    pub(super) fn new(message: impl std::fmt::Display, help: &'static str) -> Self {
        Self { message: message.to_string(), help, status: 0 }
    }
}

/// Where a server is.
#[derive(Clone)]
pub struct Endpoint {
    /// The client to reach it with.
    pub http: Client,
    /// Its address, without `/v1`.
    pub url: Url,
    /// Its API key.
    pub key: Option<Arc<Zeroizing<String>>>,
}

/// The innermost cause, which has no URL in it.
pub(super) fn cause(error: &reqwest::Error) -> String {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |e| e.source());
    chain.last().map(ToString::to_string).unwrap_or_default()
}

/// The beginning of a response's body.
pub(super) async fn text(response: Response) -> reqwest::Result<String> {
    Ok(String::from_utf8_lossy(&body(response, ANSWER_MAX).await?).into_owned())
}

/// A response's body, or at least `most` bytes of it.
pub(super) async fn body(mut response: Response, most: usize) -> reqwest::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while bytes.len() < most
        && let Some(chunk) = response.chunk().await?
    {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

impl Endpoint {
    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.url.as_str().trim_end_matches('/'));
        let request = self.http.request(method, url);
        match &self.key {
            Some(key) => request.bearer_auth(key.as_str()),
            None => request,
        }
    }

    /// Servers quote the request in their errors, and these reach clients and logs.
    pub(super) fn without_key(&self, text: &str) -> String {
        self.key.as_ref().map_or_else(|| text.to_owned(), |key| text.replace(key.as_str(), "[key]"))
    }

    pub(super) fn get(&self, path: &str) -> RequestBuilder {
        self.request(Method::GET, path).timeout(ANSWER_WITHIN)
    }

    pub(super) fn error(&self, what: impl std::fmt::Display, help: &'static str) -> ServerError {
        ServerError::new(format_args!("the engine at {} {what}", self.url), help)
    }

    pub(super) async fn ask(&self, request: RequestBuilder) -> Result<String, ServerError> {
        let broke = |error: reqwest::Error| {
            if error.is_timeout() && !error.is_connect() {
                let help = "it is busy or hangs: see its log, and try again";
                return self.error("does not answer in time", help);
            }
            let help =
                "start the server first, and check the scheme, host and port of --engine-url";
            self.error(format_args!("cannot be reached: {}", cause(&error)), help)
        };
        let response = request.send().await.map_err(broke)?;
        let (status, path) = (response.status(), response.url().path().to_owned());
        let text = text(response).await.map_err(broke)?;
        let help = match status {
            _ if status.is_success() => return Ok(text),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                "engine.server.key_file must name a file with a key that the server accepts"
            }
            StatusCode::TOO_MANY_REQUESTS => "it is busy; try again",
            _ if status.is_server_error() => "wait until the server is ready, or see its log",
            _ => "give --engine-url the address of an OpenAI-compatible server",
        };
        let message = reply::message(&self.without_key(&text));
        let error = self.error(format_args!("answers {status} at {path}: {message}"), help);
        Err(ServerError { status: status.as_u16(), ..error })
    }

    /// `Null` for what is not JSON.
    pub(super) async fn json(&self, request: RequestBuilder) -> Result<Value, ServerError> {
        Ok(serde_json::from_str(&self.ask(request).await?).unwrap_or_default())
    }

    /// Whether it is on this machine.
    pub(super) fn is_local(&self) -> bool {
        let host = self.url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}
