//! The endpoint of a node.

use crate::accept::{self, CLOSE_DOWN};
use crate::alpn::Alpn;
use crate::blobs;
use crate::bulk::{self, pool::Pools};
use crate::clock;
use crate::config::{BulkConfig, Limits, TransferConfig};
use crate::connections::{self, Connections};
use crate::credits::Credits;
use crate::error::TransferError;
use crate::fetch::{self, job::Job};
use crate::host::Host;
use crate::paths::{PathStats, Paths};
use crate::probe::{self, Probe};
use crate::quic;
use crate::rdma::Fabric;
use crate::relay::{self, Relaying};
use crate::serve::{self, kept::Kept, sent::Sent};
use crate::sockets::{BoxPipe, Sockets};
use crate::tcp;
use crate::throttle::Throttle;
use crate::tls::Identity;
use bytes::Bytes;
use kernels::Pool;
use protocol::block::BlockKey;
use protocol::card::BlobDigest;
use protocol::id::NodeId;
use protocol::op::{FetchOp, Fetched};
use protocol::trust::Trust;
use protocol::wire::handshake::Hello;
use protocol::wire::relay::Service;
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use quinn::{Endpoint, TokioRuntime, TransportConfig};
use std::borrow::Borrow;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, watch};

/// [`Transfer::close`] waits so long for peers to hear of it.
const FAREWELL: Duration = Duration::from_millis(500);
/// TCP connections of one peer beside those for its requests: blocks, and idle ones.
const TCP_BESIDE_SERVE: usize = 160;

/// What all tasks of an endpoint share.
pub(crate) struct Inner {
    pub(crate) endpoint: Endpoint,
    /// Whether UDP is used.
    pub(crate) udp: bool,
    pub(crate) sockets: Sockets,
    /// Says true when the endpoint closes.
    down: watch::Sender<bool>,
    pub(crate) tcp_credits: Arc<Credits>,
    pub(crate) identity: Identity,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) trust: watch::Sender<Trust>,
    pub(crate) limits: Limits,
    throttle: Mutex<Option<Arc<Throttle>>>,
    pub(crate) credits: Arc<Credits>,
    pub(crate) joins: Semaphore,
    pub(crate) paths: Paths,
    pub(crate) connections: Connections,
    pub(crate) client_transport: Arc<TransportConfig>,
    pub(crate) wan_transport: Arc<TransportConfig>,
    pub(crate) relay_transport: Arc<TransportConfig>,
    pub(crate) relaying: Relaying,
    hello: Mutex<Arc<Hello>>,
    pub(crate) sent: Sent,
    pub(crate) kept: Kept,
    pub(crate) bulk: BulkConfig,
    pub(crate) bulk_pools: Pools,
    pub(crate) rdma: Fabric,
    pub(crate) probe: Probe,
    pub(crate) workers: tokio::runtime::Handle,
}

impl Inner {
    pub(crate) fn hello(&self) -> Arc<Hello> {
        Arc::clone(&self.hello.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn throttle(&self) -> Option<Arc<Throttle>> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Ends when the endpoint closes.
    pub(crate) async fn closed(&self) {
        drop(self.down.subscribe().wait_for(|down| *down).await);
    }

    /// Ends when a peer of this wire version may be connected no longer.
    pub(crate) fn refusal(&self, peer: NodeId, version: u16) -> impl Future<Output = ()> + use<> {
        let mut trust = self.trust.subscribe();
        async move { drop(trust.wait_for(|it| !it.allows(&peer) || version < it.version_min).await) }
    }

    fn close(&self) {
        self.endpoint.close(CLOSE_DOWN, b"the node is shutting down");
        self.down.send_replace(true);
        self.connections.close();
        self.bulk_pools.close();
    }
}

/// The endpoint: one UDP port, and TCP on the next number, that serves members. Closes when
/// dropped.
pub struct Transfer {
    inner: Arc<Inner>,
}

impl fmt::Debug for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transfer({:?})", self.inner.endpoint.local_addr())
    }
}

impl Transfer {
    /// Binds the ports and starts to accept. Must be called inside a tokio runtime.
    pub fn bind(config: TransferConfig, host: Arc<dyn Host>) -> Result<Arc<Self>, TransferError> {
        let sockets = Sockets::bind(config.listen, config.udp)?;
        Self::on(sockets, config, host)
    }

    /// [`Self::bind`] on given sockets; `config.listen` is not looked at.
    pub fn on(
        sockets: Sockets,
        config: TransferConfig,
        host: Arc<dyn Host>,
    ) -> Result<Arc<Self>, TransferError> {
        let TransferConfig {
            listen,
            udp,
            keypair,
            hello,
            trust,
            limits,
            throttle_bytes_s,
            bulk,
            workers,
        } = config;
        let identity = Identity::new(&keypair).map_err(TransferError::Identity)?;
        let tls = identity.server(&host).map_err(|e| TransferError::Identity(e.to_string()))?;
        let server_transport = Arc::new(quic::server_transport(&limits));
        let server =
            quic::server_config(tls, &server_transport).map_err(TransferError::Identity)?;
        let settings =
            quic::endpoint_config(&keypair, sockets.seed).map_err(TransferError::Identity)?;
        let (socket, runtime) = (Arc::clone(&sockets.udp), Arc::new(TokioRuntime));
        let endpoint =
            Endpoint::new_with_abstract_socket(settings, Some(server.clone()), socket, runtime)
                .map_err(|e| TransferError::Bind(listen, e))?;
        let (down, going_down) = watch::channel(false);
        let tcp_per_peer = limits.serve_streams_per_connection as usize + TCP_BESIDE_SERVE;
        let probe = Probe::new(&keypair, hello.incarnation).map_err(TransferError::Resources)?;
        let inner = Arc::new(Inner {
            rdma: Fabric::new(bulk.rdma.clone(), &probe.pool),
            bulk,
            bulk_pools: Pools::default(),
            probe,
            workers,
            udp,
            sockets,
            down,
            tcp_credits: Credits::new(tcp_per_peer, limits.tcp_connections),
            endpoint: endpoint.clone(),
            identity,
            host,
            trust: watch::Sender::new(trust),
            throttle: Mutex::new(throttle_bytes_s.map(Throttle::new).map(Arc::new)),
            credits: Credits::new(limits.block_streams_per_peer, limits.block_streams),
            joins: Semaphore::new(limits.joins),
            paths: Paths::new(&limits),
            connections: Connections::default(),
            client_transport: Arc::new(quic::client_transport(&limits)),
            wan_transport: Arc::new(quic::wan_transport(&limits)),
            relay_transport: Arc::new(quic::relay_transport(&limits)),
            relaying: Relaying::new(),
            hello: Mutex::new(Arc::new(hello)),
            sent: Sent::new(),
            kept: Kept::new(limits.prompts_kept),
            limits,
        });
        tokio::spawn(accept::run(Arc::clone(&inner), endpoint, server));
        tokio::spawn(relay::uplink::run(Arc::clone(&inner), going_down.clone()));
        tokio::spawn(tcp::run(Arc::clone(&inner), going_down));
        Ok(Arc::new(Self { inner }))
    }

    /// Where the endpoint listens.
    pub fn local_addr(&self) -> Result<SocketAddr, TransferError> {
        self.inner.endpoint.local_addr().map_err(|_| TransferError::Closed)
    }

    /// Replaces what is said first on new connections: a renewed certificate, other addresses.
    pub fn set_hello(&self, hello: Hello) {
        *self.inner.hello.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(hello);
    }

    /// Drops the prompts that are kept for other members, which then send theirs whole.
    pub fn forget_prompts(&self) {
        self.inner.kept.clear();
    }

    /// Changes whose certificates count, and closes the connections from all others.
    pub fn set_trust(&self, trust: Trust) {
        self.inner.trust.send_replace(trust);
    }

    /// Changes [`TransferConfig::throttle_bytes_s`].
    pub fn set_throttle(&self, bytes_s: Option<u64>) {
        *self.inner.throttle.lock().unwrap_or_else(PoisonError::into_inner) =
            bytes_s.map(Throttle::new).map(Arc::new);
    }

    /// Connects to a member ahead of need, so that the first request or fetch does not wait for a
    /// handshake and [`Self::paths`] knows the round-trip time.
    pub async fn warm(&self, node: NodeId, addrs: &[SocketAddr]) -> Result<(), TransferError> {
        for alpn in [Alpn::Serve, Alpn::Blocks] {
            connections::warm(&self.inner, node, alpn, addrs).await?;
        }
        self.inner.paths.works(&node);
        // An operator who has chosen a faster carrier sees at once whether it works.
        if self.inner.bulk.plain || self.inner.bulk.rdma.is_some() {
            bulk::dial::grow(&self.inner, &self.inner.bulk_pools.of(node), addrs, 1);
        }
        Ok(())
    }

    /// Whether a member [without a path](PathStats::no_path) should be dialled again now. Says so once for each
    /// pause.
    pub fn is_due(&self, node: &NodeId) -> bool {
        self.inner.paths.admit(node, clock::now()).is_ok()
    }

    /// Whether a stream to a member was opened within the last minute.
    pub fn is_in_use(&self, node: &NodeId) -> bool {
        self.inner.connections.is_in_use(node)
    }

    /// A pipe for gossip to a member that cannot be dialled. It is neither authenticated nor encrypted end to end.
    pub async fn pipe(&self, node: NodeId) -> Result<BoxPipe, TransferError> {
        Ok(Box::new(relay::connect(&self.inner, node, Service::Gossip).await?.0))
    }

    /// The next such pipe to this node.
    pub async fn accept_pipe(&self) -> Option<BoxPipe> {
        self.inner.relaying.incoming.lock().await.recv().await
    }

    /// Sends a placed request to a member. Its answers come on the returned channel, which closes
    /// when the stream ends; a stream without a last item was cut. Dropping the receiver cancels
    /// at the server.
    ///
    /// Errors are about the way to the peer: a peer in quarantine is refused at once, an unknown
    /// one costs at most the connect timeout.
    pub async fn serve(
        &self,
        node: NodeId,
        addrs: &[SocketAddr],
        request: impl Borrow<ServeRequest>,
    ) -> Result<mpsc::Receiver<ServeAnswer>, TransferError> {
        self.inner
            .paths
            .admit(&node, clock::now())
            .map_err(|left| TransferError::Quarantined { node, for_ms: left.as_millis() as u64 })?;
        let open = connections::open(&self.inner, node, Alpn::Serve, addrs).await?;
        serve::ask(Arc::clone(&self.inner), open, node, request.borrow()).await
    }

    /// Fetches blocks of one member into slots of `pool`, until `deadline` (which stands for
    /// [`FetchOp::deadline`] on this process's clock).
    ///
    /// Each block that ends before the deadline is told on `progress` at once, by its place in
    /// `op.blocks`, so that it can be used while others arrive; the returned list has all, in
    /// order. Only blocks whose bytes, digest and producer were checked are `Verified`. When this
    /// returns, or is dropped, no further write to the slots happens. A peer in quarantine fails
    /// at once.
    pub async fn fetch(
        &self,
        op: FetchOp,
        addrs: &[SocketAddr],
        pool: Arc<Pool>,
        deadline: Instant,
        progress: mpsc::Sender<(usize, Fetched)>,
    ) -> Vec<(BlockKey, Fetched)> {
        fetch::fetch(&Job::new(&self.inner, op, pool, deadline, Some(progress)), addrs).await
    }

    /// Tries all carriers anew, and fetches test blocks from a member of wire version 7 or later for half a second.
    /// Returns the verified bytes per second.
    pub async fn measure(&self, node: NodeId, addrs: &[SocketAddr]) -> Result<f64, String> {
        probe::measure(&self.inner, node, addrs).await
    }

    /// Registers for RDMA the slots of these pools that have memory, and no others. Blocks in other slots go over
    /// TCP. It is to be called now and then, and may block for seconds.
    pub fn register(&self, pools: &[Arc<Pool>]) {
        self.inner.rdma.register(pools, &self.inner.probe.pool);
    }

    /// Why this node cannot use RDMA although it is told to, with the remedy.
    pub fn warning(&self) -> Option<String> {
        self.inner.rdma.warning()
    }

    /// Fetches the bytes that `digest` names from one member, and checks them. Takes as long as bytes
    /// come; a member that stalls for [`Limits::idle`] has failed.
    ///
    /// Errors are about the way to the peer, or say why it did not give the bytes.
    pub async fn fetch_blob(
        &self,
        node: NodeId,
        addrs: &[SocketAddr],
        digest: BlobDigest,
    ) -> Result<Bytes, TransferError> {
        blobs::fetch(&self.inner, node, addrs, digest).await
    }

    /// Calls a member of wire version 6 or later. The caller sets the timeout.
    pub async fn call(
        &self,
        node: NodeId,
        addrs: &[SocketAddr],
        call: &protocol::kv::Call,
    ) -> Result<protocol::kv::Reply, TransferError> {
        crate::calls::call(&self.inner, node, addrs, call).await
    }

    /// Closes the connections to `node`, for a node that is known to be dead or has left: its
    /// streams end now instead of at the idle timeout.
    pub fn disconnect(&self, node: &NodeId) {
        self.inner.connections.disconnect(*node, CLOSE_DOWN, b"disconnected");
        self.inner.bulk_pools.disconnect(node);
    }

    /// Ends a quarantine: the peer is known to be back (a new incarnation, say).
    pub fn readmit(&self, node: &NodeId) {
        self.inner.paths.readmit(node);
    }

    /// What has been measured of the paths from here, by node.
    pub fn paths(&self) -> Vec<PathStats> {
        let paths = self.inner.paths.stats(clock::now()).into_iter();
        paths
            .map(|path| PathStats { bulk: self.inner.bulk_pools.stats(&path.node), ..path })
            .collect()
    }

    /// Closes the ports and all connections, and waits briefly until peers have been told.
    pub async fn close(&self) {
        self.inner.close();
        let _ = tokio::time::timeout(FAREWELL, self.inner.endpoint.wait_idle()).await;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.inner.close();
    }
}
