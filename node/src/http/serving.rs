//! Accepts, serves and closes the connections of an HTTP listener.

use crate::drain::DrainState;
use arc_swap::ArcSwap;
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::ConnectInfo;
use axum::http::{HeaderValue, Request, header};
use axum::response::Response;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;

/// Most bytes of a request's head, and of its body at a time: anybody may send so many before a key is
/// looked at.
const HEAD_MAX: usize = 64 << 10;
/// Pause after a failed accept, which mostly means that no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// An idle connection stays open this much longer than announced, for a request already on its way.
const IDLE_GRACE: Duration = Duration::from_secs(1);
/// How long a closing connection discards input: in all, and while none arrives.
const LINGER: Duration = Duration::from_secs(30);
const LINGER_SILENCE: Duration = Duration::from_secs(5);

/// What a listener serves. A reload replaces it.
pub(super) struct Site {
    router: Router,
    /// A connection on which no request has begun, or no whole head has come, for so long is closed.
    idle: Duration,
}

impl Site {
    pub(super) fn new(router: Router, idle: Duration) -> Self {
        Self { router, idle }
    }
}

/// What the connections of a listener share.
struct Server {
    site: Arc<ArcSwap<Site>>,
    tls: Option<TlsAcceptor>,
    drain: Arc<DrainState>,
    /// Connections take no further request. Follows `stop` at the latest.
    hang_up: CancellationToken,
    stop: CancellationToken,
}

/// Serves until `stop`, then ends the connections after the answers that are under way. With
/// `tls` nothing else is spoken. The listener closes earlier if `drain` says so.
pub(super) async fn serve(
    listener: TcpListener,
    site: Arc<ArcSwap<Site>>,
    tls: Option<TlsAcceptor>,
    drain: Arc<DrainState>,
    stop: CancellationToken,
) {
    let hang_up = stop.child_token();
    let server = Arc::new(Server { site, tls, drain, hang_up, stop });
    let connections = TaskTracker::new();
    let take = |stream, peer| drop(connections.spawn(server.clone().connection(stream, peer)));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = server.drain.close_listener.cancelled() => break,
            () = server.stop.cancelled() => break,
        };
        match accepted {
            Ok((stream, peer)) => take(stream, peer),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "an HTTP connection could not be accepted; check the limit on open files \
                     (ulimit -Hn, or LimitNOFILE= under systemd)"
                );
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    // Connections that the kernel has accepted would be reset, with their requests already sent.
    if let Ok(listener) = listener.into_std() {
        let waiting: Vec<_> = std::iter::from_fn(|| listener.accept().ok()).collect();
        drop(listener);
        for (stream, peer) in waiting {
            if let Ok(stream) =
                stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream))
            {
                take(stream, peer);
            }
        }
    }
    connections.close();
    server.stop.run_until_cancelled(server.drain.close_idle.cancelled()).await;
    server.hang_up.cancel();
    connections.wait().await;
}

impl Server {
    /// Gives up on `work` after `limit`, or when the node stops.
    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.stop.run_until_cancelled(timeout(limit, work)).await?.ok()
    }

    async fn connection(self: Arc<Self>, stream: TcpStream, peer: SocketAddr) {
        // Tokens are small and must not wait for each other.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%peer, %error, "no TCP_NODELAY");
        }
        let idle = self.site.load().idle + IDLE_GRACE;
        // The futures below are boxed so that a silent connection costs no buffer and no parser.
        let Some(Ok(1..)) = self.within(idle, stream.peek(&mut [0])).await else { return };
        let Some(tls) = &self.tls else { return Box::pin(self.requests(stream, peer)).await };
        let secured = async {
            match self.within(idle, tls.accept(stream)).await {
                Some(Ok(stream)) => self.requests(stream, peer).await,
                Some(Err(error)) => {
                    tracing::debug!(%peer, %error, "the TLS handshake with a client failed");
                }
                None => {}
            }
        };
        Box::pin(secured).await;
    }

    async fn requests(&self, stream: impl AsyncRead + AsyncWrite + Unpin, peer: SocketAddr) {
        let idle = self.site.load().idle;
        let keep_alive = format!("timeout={}", idle.as_secs()).try_into().ok();
        let service =
            service_fn(|request| Box::pin(self.answer(request, peer, keep_alive.as_ref())));
        let mut connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(idle + IDLE_GRACE)
            .max_buf_size(HEAD_MAX)
            // For the few bytes of a token, one buffer is quicker than a vectored write.
            .writev(false)
            .serve_connection(TokioIo::new(stream), service);
        // A token of its own, because it is polled with every write and polling takes its lock.
        let ended = match self.hang_up.child_token().run_until_cancelled(&mut connection).await {
            Some(ended) => ended,
            None => {
                std::pin::Pin::new(&mut connection).graceful_shutdown();
                (&mut connection).await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%peer, %error, "an HTTP connection failed");
        }
        let stream = connection.into_parts().io.into_inner();
        self.within(LINGER, linger(stream)).await;
    }

    /// Answers a request and tells the client whether, and how long, it can reuse the connection.
    async fn answer(
        &self,
        mut request: Request<Incoming>,
        peer: SocketAddr,
        keep_alive: Option<&HeaderValue>,
    ) -> Result<Response, Infallible> {
        let open = self.drain.request();
        request.extensions_mut().insert(ConnectInfo(peer));
        let body_read = Arc::new(AtomicBool::new(request.body().is_end_stream()));
        let flag = body_read.clone();
        let end = stream::poll_fn(move |_| {
            flag.store(true, Ordering::Relaxed);
            Poll::Ready(None)
        });
        let request =
            request.map(|body| Body::from_stream(Body::new(body).into_data_stream().chain(end)));
        let mut router = self.site.load().router.clone();
        let mut response = router.call(request).await?;
        if !body_read.load(Ordering::Relaxed) || self.drain.is_on() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        } else if let Some(keep_alive) = keep_alive {
            response.headers_mut().insert("keep-alive", keep_alive.clone());
        }
        // The request is open as long as its body lives. This adapter keeps the body's length.
        Ok(response.map(|body| {
            Body::new(body.map_err(move |error| {
                let _open = &open;
                error
            }))
        }))
    }
}

/// Closes in stages (RFC 9112, 9.6). Closing with unread input would reset the connection, and a
/// client that is still sending its body would never see the answer.
async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    // It may be shut down already.
    let _ = stream.shutdown().await;
    let mut discarded = vec![0; 16 << 10];
    while let Ok(Ok(1..)) = timeout(LINGER_SILENCE, stream.read(&mut discarded)).await {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_never_stops_sending_is_cut_off() {
        let (router, drain, stop) = (Router::new(), Arc::default(), CancellationToken::new());
        let site = Arc::new(ArcSwap::from_pointee(Site::new(router, LINGER * 9)));
        let server = Server { site, tls: None, drain, hang_up: stop.clone(), stop };
        let (mut client, stream) = tokio::io::duplex(1 << 10);
        let send = async {
            client.write_all(b"POST / HTTP/1.1\r\ncontent-length: 999\r\n\r\n").await.unwrap();
            let mut seconds = 0;
            while seconds < 999 && client.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
                seconds += 1;
            }
            seconds
        };
        let ((), seconds) = tokio::join!(server.requests(stream, ([127, 0, 0, 1], 1).into()), send);
        assert!(LINGER.as_secs().abs_diff(seconds) <= 1, "{seconds}");
    }
}
