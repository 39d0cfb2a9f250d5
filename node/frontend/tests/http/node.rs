//! A frontend that keeps its caches between requests, and the prompts that it makes.

use crate::cluster::{Fake, Reply, open, posted, say};
use axum::body::Body;
use axum::http::Request;
use frontend::Limits;
use protocol::prompt::Prompt;
use serde_json::{Value, json};
use std::sync::Arc;
use tower::ServiceExt;

pub(crate) struct Node {
    pub(crate) fake: Arc<Fake>,
    router: axum::Router,
}

impl Node {
    pub(crate) fn new(fake: Fake, limits: Limits) -> Self {
        let fake = Arc::new(fake);
        Self { router: frontend::router(fake.clone(), open(), limits), fake }
    }

    /// A node whose model always answers `text`.
    pub(crate) fn saying(text: &str) -> Self {
        Self::new(Fake::new(say(text)), Limits::default())
    }

    pub(crate) async fn send(&self, request: Request<Body>) -> Reply {
        Reply::read(self.router.clone().oneshot(request).await.unwrap()).await
    }

    async fn in_session(&self, mut request: Request<Body>) -> Reply {
        request.headers_mut().insert("x-session-id", "s".parse().unwrap());
        self.send(request).await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.in_session(Request::get(path).body(Body::empty()).unwrap()).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Reply {
        self.in_session(posted(path, body.to_string())).await
    }

    /// The reply to a request that must be served, and its prompt.
    pub(crate) async fn serve(&self, path: &str, body: &Value) -> (Reply, Prompt) {
        let reply = self.post(path, body).await;
        assert_eq!(reply.status, 200, "{path} {body}: {}", reply.text);
        (reply, self.fake.prompts.lock().unwrap().pop().unwrap().0)
    }

    /// The text of a request's prompt, without control tokens.
    pub(crate) async fn text(&self, path: &str, body: &Value) -> String {
        self.fake.model.tokenizer().decode(&self.serve(path, body).await.1.tokens)
    }
}

/// `body` with more fields.
pub(crate) fn with(body: &Value, fields: Value) -> Value {
    let mut body = body.clone();
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    body
}

/// The smallest request to `path`, with more fields.
pub(crate) fn hello(path: &str, fields: Value) -> Value {
    let body = match path {
        crate::cluster::COMPLETIONS => json!({"prompt": "hi"}),
        crate::cluster::RESPONSES => json!({"input": "hi"}),
        _ => json!({"messages": [{"role": "user", "content": "hi"}]}),
    };
    with(&body, fields)
}
