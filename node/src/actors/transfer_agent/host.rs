//! What this node does for other nodes: admits joiners, serves prompts placed here, lends blocks, answers calls.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::BlockCall;
use crate::admin::report;
use crate::admin::sources::Sources;
use crate::cluster::admission::Admissions;
use crate::cluster::duplicate::Duplicates;
use crate::requests::attempt::Local;
use crate::requests::entry::Requests;
use crate::weights::Weights;
use bytes::Bytes;
use futures::future::BoxFuture;
use protocol::card::BlobDigest;
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::op::ReadId;
use protocol::tables::{Pull, Pulled};
use protocol::time::Span;
use protocol::wire::blocks::BlocksRequest;
use protocol::wire::gossip::Direct;
use protocol::wire::handshake::Hello;
use protocol::wire::join::{Credentials, JoinAnswer, JoinRefusal, JoinRequest};
use protocol::wire::models::{Answer, FILES, Question};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Semaphore, mpsc};
use transfer::ReadBlock;
use wiring::Input;

/// The parts that answer peers.
pub(crate) struct Services {
    pub(crate) admissions: Admissions,
    pub(crate) duplicates: Duplicates,
    pub(crate) requests: Arc<Requests>,
    pub(crate) weights: Arc<Weights>,
    pub(crate) sources: Arc<Sources>,
    pub(crate) records_mail: Arc<Semaphore>,
}

impl Services {
    /// Reads files.
    fn answer(&self, question: Question) -> Option<Answer> {
        match question {
            Question::Recipes => {
                Some(crate::mirror::recipes(&self.requests.local.engines, &self.weights))
            }
            Question::Files(name) => self.weights.files(&name),
            Question::Digests(file, from) => self.weights.digests(file, from).map(Answer::Digests),
        }
    }
}

/// The cluster ports are bound before the other parts exist. Until [`Self::open`], nobody is served.
#[derive(Default)]
pub(crate) struct Host {
    services: OnceLock<Weak<Services>>,
    reads: AtomicU64,
}

impl Host {
    pub(crate) fn open(&self, services: &Arc<Services>) {
        let _ = self.services.set(Arc::downgrade(services));
    }

    fn services(&self) -> Option<Arc<Services>> {
        self.services.get()?.upgrade()
    }
}

/// Ends a peer's read when dropped.
struct ReadLease(BlockManagerRef, ReadId);

impl Drop for ReadLease {
    fn drop(&mut self) {
        self.0.send(kvstore::In::ReadDone(self.1));
    }
}

impl transfer::Host for Host {
    fn is_member(&self, node: &NodeId) -> bool {
        self.services().is_some_and(|it| it.requests.local.members.is_member(node))
    }

    fn addresses(&self, node: &NodeId) -> Vec<SocketAddr> {
        self.services()
            .map(|it| it.requests.local.members.roster.addresses(node))
            .unwrap_or_default()
    }

    fn is_far(&self, node: &NodeId) -> bool {
        self.services().is_some_and(|it| it.requests.local.members.is_far(node))
    }

    fn is_remote(&self, node: &NodeId) -> bool {
        self.services().is_some_and(|it| it.requests.local.members.is_remote(node))
    }

    fn hubs(&self, node: &NodeId) -> Vec<NodeId> {
        let Some(services) = self.services() else { return Vec::new() };
        let members = &services.requests.local.members;
        let site = members.view_of(node, |view| view.contact.site.clone()).unwrap_or_default();
        members.topology.read().relays_of(&site).to_vec()
    }

    fn is_producer(&self, node: &NodeId) -> bool {
        self.services().is_some_and(|it| it.requests.local.members.is_producer(node))
    }

    fn pull(&self, from: NodeId, pull: Option<Pull>) -> BoxFuture<'_, Option<Pulled>> {
        Box::pin(async move {
            let tables = self.services()?.requests.tables.clone();
            tables.read(move |it| it.answer(&from, pull.as_ref())).await.ok()
        })
    }

    fn join(
        &self,
        request: JoinRequest,
        exporter: [u8; 32],
        peer: SocketAddr,
    ) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(async move {
            let Some(services) = self.services() else {
                return JoinAnswer::Refused(JoinRefusal::Busy);
            };
            services.admissions.answer(&request, &exporter, peer).await
        })
    }

    fn rejoin(&self, theirs: Credentials, from: SocketAddr) {
        let Some(services) = self.services() else { return };
        let Local { members, clock, .. } = &*services.requests.local;
        if theirs.cert.node == members.id {
            return services.duplicates.found(theirs.incarnation, &from.ip().to_string());
        }
        members.rejoins.lock().insert(theirs.cert.node, clock.now());
        services.requests.dispatcher.send(Input::Gossip(gossip::In::Admitted(theirs.cert)));
    }

    fn greeted(&self, theirs: &Hello) {
        let Some(services) = self.services() else { return };
        let members = &services.requests.local.members;
        if members.is_missing(&theirs.node) {
            members.greetings.lock().insert(theirs.node, theirs.contact.clone());
        }
    }

    fn serve(
        &self,
        from: NodeId,
        version: u16,
        request: ServeRequest,
        answers: mpsc::Sender<ServeAnswer>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(requests) = self.services().map(|it| it.requests.clone()) else { return };
            requests.serve_forwarded(from, version, request, &answers).await;
        })
    }

    fn read_blocks(
        &self,
        from: NodeId,
        request: BlocksRequest,
    ) -> BoxFuture<'_, Vec<Option<ReadBlock>>> {
        Box::pin(async move {
            let Some(services) = self.services() else { return Vec::new() };
            if request.keys.first().is_some_and(|key| key.storage == FILES) {
                return services.weights.clone().ranges(request.keys).await.unwrap_or_default();
            }
            let Local { block_manager, pools, drain, context, .. } = &*services.requests.local;
            let pool = request.keys.first().and_then(|key| pools.get(key.storage));
            let Some(pool) = pool else { return Vec::new() };
            let read = ReadId(self.reads.fetch_add(1, Ordering::Relaxed));
            let within = Span::millis(request.within_ms.into());
            let input = kvstore::In::Read { read, reader: from, keys: request.keys, within };
            let granted = block_manager.ask(|reply| BlockCall::Read(read, input, reply));
            let lease =
                Arc::new((ReadLease(block_manager.clone(), read), services.weights.kv_transfer()));
            let lend = |block: protocol::op::Readable| {
                let (place, digest) =
                    block.place.filter(|_| context.may_hold_block(&from, &block.claims))?;
                let bytes = pool.reader(place.slot.0, place.generation.0).ok()?;
                let held = (drain.lend(bytes.len() as u64), lease.clone());
                Some(ReadBlock { digest, claims: block.claims, bytes, lease: Some(Box::new(held)) })
            };
            granted.await.unwrap_or_default().into_iter().map(lend).collect()
        })
    }

    fn call(&self, from: NodeId, call: Call) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            let Some(services) = self.services() else {
                return Reply::Failed("it is starting".into());
            };
            let Requests { local, orders, tables, usage, dispatcher, journal, .. } =
                &*services.requests;
            let reply = match call {
                Call::Order(order) => orders.to(local.members.id, order).await.map(Reply::Done),
                Call::Purges(..) | Call::Tables(_) => Ok(tables.answer(from, call).await),
                Call::Bucket => Ok(Reply::Bucket(match &local.bucket {
                    Some(bucket) => Some(bucket.report().await),
                    None => None,
                })),
                Call::State(frame) => {
                    let permit = services.records_mail.clone().acquire_owned().await.ok();
                    dispatcher.send_with(wiring::hear(from, Direct::State(frame)), permit);
                    Ok(Reply::Done(Default::default()))
                }
                Call::Wake(engine) => {
                    local.on_demand.tell(engine, wiring::standby::In::Wake);
                    Ok(Reply::Done(Default::default()))
                }
                Call::Models(question) => {
                    let services = services.clone();
                    let answer =
                        tokio::task::spawn_blocking(move || services.answer(question)).await;
                    answer.ok().flatten().map(Reply::Models).ok_or("it does not have that".into())
                }
                Call::Report(step_s, rows) => {
                    let report = report::of(&services.sources, step_s, rows as usize).await;
                    serde_json::to_string(&report)
                        .map(Reply::Json)
                        .map_err(|error| error.to_string())
                }
                Call::Explain(id, tenant) => {
                    let shows_text =
                        tenant.as_ref().is_some_and(|it| local.context.may_hold(&from, it));
                    let found = journal.explain(&id, tenant.as_ref(), shows_text);
                    Ok(Reply::Json(found.unwrap_or_default().to_string()))
                }
                Call::Usage(theirs, wanted) => {
                    Ok(Reply::Usage(usage.answer(&from, theirs, wanted)))
                }
            };
            reply.unwrap_or_else(Reply::Failed)
        })
    }

    fn read_blob(&self, from: NodeId, digest: BlobDigest) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let requests = self.services()?.requests.clone();
            tracing::debug!(peer = %from.short(), ?digest, "a peer requested a blob");
            // It may be a file.
            let read = move || {
                requests.images.blob(&digest).or_else(|| requests.local.catalog.blob(&digest))
            };
            tokio::task::spawn_blocking(read).await.ok()?
        })
    }
}
