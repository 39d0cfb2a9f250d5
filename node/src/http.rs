//! The HTTP listeners: the API for everybody, metrics, and the admin verbs.

pub(crate) mod access;
pub(crate) mod credentials;
mod keys;
mod serving;
mod tls;

use crate::actors::messages::Routes;
use crate::bind::Listener;
use crate::config::{Config, HttpConfig};
use crate::drain::DrainState;
use crate::events::Events;
use crate::jobs::Jobs;
use crate::outdated::Outdated;
use arc_swap::ArcSwap;
use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, Version, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use common::CliError;
use credentials::Credentials;
use protocol::id::RequestId;
use serving::Site;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio_rustls::TlsAcceptor;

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
    main: TcpListener,
    admin: Option<TcpListener>,
    pub(crate) credentials: Credentials,
    tls: Option<TlsAcceptor>,
}

impl Listeners {
    /// Binds what the configuration names and reads API keys and certificate, so that a port in use or a wrong
    /// file is told before anything starts.
    pub(crate) fn bind(config: &Config) -> Result<Self, CliError> {
        let (credentials, http) = (Credentials::read(config)?, &config.http);
        let main = bind(Listener::Http, http.listen)?;
        let admin = http.admin_listen.map(|addr| bind(Listener::Admin, addr)).transpose()?;
        Ok(Self { main, admin, tls: credentials.acceptor()?, credentials })
    }

    /// Address of the main listener.
    pub(crate) fn local(&self) -> Result<SocketAddr, CliError> {
        self.main
            .local_addr()
            .map_err(|e| CliError::new(e, "cannot get the HTTP listener's address; try again"))
    }

    /// Serves until the node stops.
    pub(crate) fn serve(
        self,
        routes: Routes,
        mut config: HttpConfig,
        drain: &Arc<DrainState>,
        jobs: &Jobs,
    ) -> Served {
        let Self { main, admin, credentials, tls } = self;
        config.require_keys = credentials.keys.are_required();
        let sites = sites(&routes, &config, &credentials).map(ArcSwap::from_pointee).map(Arc::new);
        let listen = |name, listener, site: &Arc<ArcSwap<Site>>, tls, drain| {
            let stop = jobs.stop().clone();
            jobs.run_to_end(name, serving::serve(listener, site.clone(), tls, drain, stop));
        };
        listen("http", main, &sites[0], tls, drain.clone());
        if let Some(admin) = admin {
            // It answers until the very end.
            listen("admin-http", admin, &sites[1], None, Arc::default());
        }
        Served { routes, config, credentials, sites }
    }
}

/// Listeners that are served.
pub(crate) struct Served {
    routes: Routes,
    config: HttpConfig,
    credentials: Credentials,
    sites: [Arc<ArcSwap<Site>>; 2],
}

impl Served {
    /// Reads the keys and the certificate again, and serves later requests with `config`.
    pub(crate) fn refresh(&mut self, config: &HttpConfig, outdated: &Outdated, events: &Events) {
        self.credentials.refresh(config, outdated, events);
        let config =
            HttpConfig { require_keys: self.credentials.keys.are_required(), ..config.clone() };
        if self.config != config {
            self.config = config;
            let new = sites(&self.routes, &self.config, &self.credentials);
            self.sites.iter().zip(new).for_each(|(site, new)| site.store(Arc::new(new)));
        }
    }
}

/// What the main listener and the admin listener serve.
fn sites(routes: &Routes, config: &HttpConfig, credentials: &Credentials) -> [Site; 2] {
    let Routes { cluster, admin, metrics: [open, guarded] } = routes.clone();
    let idle = Duration::from_secs(config.idle_s);
    let limits = frontend::Limits {
        body_bytes: config.max_body_mib as usize * (1 << 20),
        body_silence: idle,
        responses_ttl: Duration::from_secs(config.responses_h * 3600),
        volatile_lines: config.volatile_lines.clone(),
        ..frontend::Limits::default()
    };
    // With API keys, `/metrics` requires admin access.
    let metrics = if config.has_keys() { guarded.clone() } else { open };
    let access = from_fn_with_state(Arc::new(config.clone()), access::guard);
    let api = frontend::guarded_router(cluster, credentials.keys.clone(), limits, |api| {
        api.merge(metrics).layer(access)
    });
    let main = if config.admin_listen.is_some() { api } else { api.merge(admin.clone()) };
    [main, admin.merge(guarded)].map(|router| Site::new(router.layer(from_fn(one_host)), idle))
}

/// A process with the same HTTP stack and nothing behind it, on a free loopback port: takes bodies and
/// answers with about as many bytes as a short answer has. Runs until it is killed.
#[cfg(feature = "lab")]
pub(crate) async fn echo() -> Result<(), CliError> {
    use axum::response::IntoResponse;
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
    let site = Arc::new(ArcSwap::from_pointee(Site::new(router, Duration::from_secs(600))));
    serving::serve(listener, site, None, Arc::default(), Default::default()).await;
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

fn error(request: &Request, status: StatusCode, kind: &str, message: &str) -> Response {
    let id = RequestId(common::entropy::<16>().map_or(0, u128::from_le_bytes));
    frontend::refusal(id, request, status, kind, message)
}

#[cfg(test)]
mod tests;
