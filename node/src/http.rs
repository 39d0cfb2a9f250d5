//! The HTTP listeners: the API for everybody, metrics, and the admin verbs.

pub(crate) mod access;
mod keys;
pub(crate) mod reread;
mod serving;
mod tls;

use crate::actors::messages::Routes;
use crate::bind::Listener;
use crate::config::HttpConfig;
use crate::drain::DrainState;
use crate::jobs::Jobs;
use axum::extract::Request;
use axum::http::{StatusCode, Version, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use common::CliError;
use keys::KeyFile;
use protocol::id::RequestId;
use serde_json::json;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tls::Certificate;
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Connections that may wait to be accepted: a rack of agents comes back at once.
/// With 128, accepting 10,000 connections took 64 s, spent waiting for retransmissions.
const BACKLOG: u32 = 4096;
/// Bytes that the kernel takes for a connection before its reader must have read. In one of the usual
/// megabytes a slow reader's progress does not show for minutes, and it looks like one that is gone.
const SEND_BUFFER: u32 = 128 << 10;

fn bind(listener: Listener, addr: SocketAddr) -> Result<TcpListener, CliError> {
    let listen = || {
        let socket = match addr.is_ipv4() {
            true => TcpSocket::new_v4()?,
            false => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        // Connections inherit it.
        socket.set_send_buffer_size(SEND_BUFFER)?;
        socket.bind(addr)?;
        socket.listen(BACKLOG)
    };
    listen().map_err(|error| crate::bind::fault(listener, addr, &error))
}

/// Listeners that are bound and not yet served.
pub(crate) struct Listeners {
    config: HttpConfig,
    main: TcpListener,
    admin: Option<TcpListener>,
    keys: Option<KeyFile>,
    tls: Option<(TlsAcceptor, Certificate)>,
}

impl Listeners {
    /// Binds what the configuration names and reads API keys and certificate, so that a port in use or a wrong
    /// file is told before anything starts.
    pub(crate) fn bind(config: &HttpConfig) -> Result<Self, CliError> {
        let keys = config.keys.as_deref().map(KeyFile::open).transpose()?;
        let tls = match (&config.tls_cert, &config.tls_key) {
            (Some(chain), Some(key)) => {
                let certificate = Certificate::open(chain, key)?;
                Some((certificate.acceptor()?, certificate))
            }
            _ => None,
        };
        let main = bind(Listener::Http, config.listen)?;
        let admin = config.admin_listen.map(|addr| bind(Listener::Admin, addr)).transpose()?;
        Ok(Self { config: config.clone(), main, admin, keys, tls })
    }

    /// A mistyped name leaves a tenant without its share or its maximum age.
    pub(crate) fn warn_of_unknown_tenants(&self, config: &crate::config::Config) {
        let shares = config.placement.shares.keys().map(|name| ("placement.shares", name));
        for (key, name) in shares.chain(config.kv.tenants.keys().map(|name| ("kv.tenants", name))) {
            if self.keys.as_ref().is_some_and(|file| file.keys().lacks(name)) {
                tracing::warn!(
                    "{key} names the tenant {name:?}, which has no key in http.keys; check its spelling"
                );
            }
        }
    }

    /// Address of the main listener.
    pub(crate) fn local(&self) -> Result<SocketAddr, CliError> {
        self.main
            .local_addr()
            .map_err(|e| CliError::new(e, "cannot get the HTTP listener's address; try again"))
    }

    /// Answers every request with 503 until the result is dropped.
    pub(crate) fn say_loading(&self) -> DropGuard {
        let loading = async |request: Request| {
            let message = "the node is loading its model; its log shows the progress";
            let status = StatusCode::SERVICE_UNAVAILABLE;
            ([(header::RETRY_AFTER, "5")], error(&request, status, "api_error", message))
        };
        let (stop, idle) = (CancellationToken::new(), Duration::from_secs(self.config.idle_s));
        let tls = self.tls.as_ref().map(|(acceptor, _)| acceptor.clone());
        for (listener, tls) in
            [(&self.main, tls)].into_iter().chain(self.admin.iter().map(|it| (it, None)))
        {
            let copy = listener.as_fd().try_clone_to_owned();
            // Without a copy, requests wait for the node.
            if let Ok(copy) = copy.and_then(|copy| TcpListener::from_std(copy.into())) {
                let router = Router::new().fallback(loading);
                tokio::spawn(serving::serve(copy, router, idle, tls, Arc::default(), stop.clone()));
            }
        }
        stop.drop_guard()
    }

    /// Serves until the node stops.
    pub(crate) fn serve(self, routes: Routes, drain: &Arc<DrainState>, jobs: &Jobs) {
        let (Routes { cluster, admin, metrics: [open, guarded] }, config) = (routes, self.config);
        let idle = Duration::from_secs(config.idle_s);
        let limits = frontend::Limits {
            body_bytes: config.max_body_mib as usize * (1 << 20),
            body_silence: idle,
            responses_ttl: Duration::from_secs(config.responses_h * 3600),
            volatile_lines: config.volatile_lines.clone(),
            ..frontend::Limits::default()
        };
        // With API keys, `/metrics` requires admin access.
        let (keys, metrics) = match self.keys {
            Some(file) => {
                let keys = file.keys();
                jobs.run("api-keys", file.watch());
                (keys, guarded.clone())
            }
            None => (Arc::new(frontend::Keys::open()), open),
        };
        let access = axum::middleware::from_fn_with_state(Arc::new(config), access::guard);
        let api = frontend::router(cluster, keys, limits).merge(metrics).layer(access);
        let tls = self.tls.map(|(acceptor, certificate)| {
            jobs.run("tls-certificate", certificate.watch());
            acceptor
        });
        let listen = |name, listener, router: Router, tls, drain| {
            let router = router.layer(axum::middleware::from_fn(one_host));
            jobs.run_to_end(
                name,
                serving::serve(listener, router, idle, tls, drain, jobs.stop().clone()),
            );
        };
        match self.admin {
            Some(listener) => {
                listen("http", self.main, api, tls, drain.clone());
                // It answers until the very end.
                listen("admin-http", listener, admin.merge(guarded), None, Arc::default());
            }
            None => listen("http", self.main, api.merge(admin), tls, drain.clone()),
        }
    }
}

/// A process with the same HTTP stack and nothing behind it, on a free loopback port: takes bodies and
/// answers with about as many bytes as a short answer has. Runs until it is killed.
#[cfg(feature = "lab")]
pub(crate) async fn echo() -> Result<(), CliError> {
    const ANSWER: [u8; 512] = [b'x'; 512];
    const BODY_MAX: usize = 32 << 20;
    let listener = bind(Listener::Http, SocketAddr::from(([127, 0, 0, 1], 0)))?;
    let address = listener
        .local_addr()
        .map_err(|e| CliError::new(e, "cannot get the listener's address; try again"))?;
    let take = async |body: axum::body::Body| match axum::body::to_bytes(body, BODY_MAX).await {
        Ok(_) => ANSWER.into_response(),
        Err(_) => StatusCode::PAYLOAD_TOO_LARGE.into_response(),
    };
    let router = Router::new().fallback(take);
    common::print::print(format!("ready http://{address}"));
    let idle = Duration::from_secs(600);
    serving::serve(listener, router, idle, None, Arc::default(), CancellationToken::new()).await;
    Ok(())
}

/// A request names one host (RFC 9112, 3.2): of two names a proxy before the node may have gone by
/// the other one. Only HTTP/1.0 may do without.
async fn one_host(request: Request, next: Next) -> Response {
    let hosts = request.headers().get_all(header::HOST).iter().take(2).count();
    let message = match hosts {
        0 if request.version() > Version::HTTP_10 => "the request has no Host header",
        0 | 1 => return next.run(request).await,
        _ => "the request has more than one Host header",
    };
    error(&request, StatusCode::BAD_REQUEST, "invalid_request_error", message)
}

/// As the frontend's errors, in the dialect of the caller.
fn error(request: &Request, status: StatusCode, kind: &str, message: &str) -> Response {
    let id = RequestId(common::entropy::<16>().map_or(0, u128::from_le_bytes)).to_string();
    let path = request.uri().path();
    let messages =
        request.headers().contains_key("anthropic-version") || path.starts_with("/v1/messages");
    let body = match messages {
        true => json!({
            "type": "error",
            "error": { "type": kind, "message": message },
            "request_id": id,
        }),
        false => json!({
            "error": { "message": message, "type": kind, "param": null, "code": null },
        }),
    };
    let names = [("request-id", id.clone()), ("x-request-id", id)];
    (status, names, Json(body)).into_response()
}

#[cfg(test)]
mod tests;
