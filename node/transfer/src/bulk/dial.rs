//! Makes bulk connections in the background: to a holder's fastest address, with the fastest carrier that both
//! sides allow and that passes a test.

use super::Carrier;
use super::pool::{Pool, RDMA_PAUSE};
use super::read::{Connection, Receiving};
use super::records::Records;
use crate::alpn::Alpn;
use crate::paths::doubled;
use crate::probe::Scratch;
use crate::rdma::{self, Rdma};
use crate::sockets::tls_addr;
use crate::tls::Rule;
use crate::transfer::Inner;
use crate::{clock, connections, hello, tcp};
use futures::future::join_all;
use protocol::wire::bulk::{Choice, QueuePair, RdmaAnswer, Terms};
use protocol::wire::handshake::Hello;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a connection and the choice of its address last.
const LIFETIME: Duration = Duration::from_secs(600);
/// An address is measured with batches of 1, 2, 4 and 8 probe blocks, until one takes so long.
const MEASURE_FOR: Duration = Duration::from_millis(20);
const MEASURE_BLOCKS: [u32; 4] = [1, 2, 4, 8];

/// Begins to make connections until there are `wanted`, unless that is under way or has just failed.
pub(crate) fn grow(inner: &Arc<Inner>, pool: &Arc<Pool>, addrs: &[SocketAddr], wanted: usize) {
    let paused = pool.known().paused_until.is_some_and(|until| until > clock::now())
        || !inner.paths.takes_tcp(&pool.node);
    let mut missing = 0;
    let begins = pool.state.send_if_modified(|state| {
        missing = wanted.min(inner.bulk.connections).saturating_sub(state.open);
        missing > 0 && !paused && !std::mem::replace(&mut state.dialling, true)
    });
    if !begins {
        return;
    }
    let dialler = Dialler { inner: Arc::clone(inner), pool: Arc::clone(pool) };
    let (addrs, mut state) = (connections::capped(addrs), pool.state.subscribe());
    inner.workers.spawn(async move {
        tokio::select! {
            biased;
            () = async { drop(state.wait_for(|state| state.closed).await) } => {}
            outcome = dialler.add(&addrs, missing) => dialler.ended(outcome),
        }
        dialler.pool.state.send_modify(|state| state.dialling = false);
    });
}

struct Dialler {
    inner: Arc<Inner>,
    pool: Arc<Pool>,
}

/// A connection whose holder waits for the reader's choice.
struct Greeted {
    records: Records,
    terms: Terms,
    same_site: bool,
}

impl Dialler {
    async fn add(&self, addrs: &[SocketAddr], count: usize) -> Result<(), String> {
        let addr = self.fastest(addrs).await?;
        self.pool.note(|stats| stats.address = Some(addr));
        // The first finds out for the others what does not work.
        self.connect(addr).await?;
        join_all((1..count).map(|_| self.connect(addr))).await.into_iter().collect()
    }

    fn ended(&self, outcome: Result<(), String>) {
        let (limits, mut known) = (&self.inner.limits, self.pool.known());
        let Err(why) = outcome else { return known.failures = 0 };
        known.paused_until =
            Some(clock::now() + doubled(limits.quarantine, known.failures, limits.udp_probe_max));
        (known.failures, known.chosen_until) = (known.failures.saturating_add(1), None);
        let stats = known.stats.get_or_insert_default();
        let why = match why.contains("NoApplicationProtocol") {
            true => "its release has no bulk connections; upgrade it".into(),
            false => format!(
                "no bulk connection: {why}; if the peer is well, open the TCP port above its cluster port"
            ),
        };
        tracing::debug!(peer = %self.pool.node.short(), "{why}");
        (stats.carrier, stats.address, stats.why) = (None, None, Some(why));
    }

    /// Round trips do not tell a management network from a fast one, so each address is measured.
    async fn fastest(&self, addrs: &[SocketAddr]) -> Result<SocketAddr, String> {
        let valid = self.pool.known().chosen_until.is_some_and(|until| until > clock::now());
        let chosen =
            self.pool.stats().and_then(|it| it.address).filter(|it| valid && addrs.contains(it));
        if let (Some(addr), _) | (_, &[addr]) = (chosen, addrs) {
            return Ok(addr);
        }
        let (mut best, mut why) = (None, "no address is known".to_owned());
        let greetings = join_all(addrs.iter().map(|addr| self.greet(*addr))).await;
        let has_choice = greetings.iter().flatten().count() > 1;
        for (addr, greeted) in addrs.iter().zip(greetings) {
            let connection = async { self.choose(greeted?, None).await };
            match connection.await {
                Ok(connection) => {
                    let rate = if has_choice { self.rate(connection).await } else { 0.0 };
                    best = best.filter(|(_, fastest)| *fastest >= rate).or(Some((*addr, rate)));
                }
                Err(error) => why = error,
            }
        }
        self.pool.known().chosen_until = Some(clock::now() + LIFETIME);
        best.map(|(addr, _)| addr).ok_or(why)
    }

    /// Bytes per second; 0 if it fails.
    async fn rate(&self, mut connection: Connection) -> f64 {
        let mut rate = 0f64;
        for blocks in MEASURE_BLOCKS {
            let Ok(scratch) = Scratch::new(blocks, None) else { break };
            let (job, begun) = (scratch.job(&self.inner, self.pool.node, blocks), clock::now());
            let places: Vec<usize> = (0..blocks as usize).collect();
            let fetched =
                tokio::time::timeout_at(job.deadline.into(), connection.fetch(&job, &places)).await;
            let took = clock::now().saturating_duration_since(begun);
            rate = rate.max(job.seen().bytes as f64 / took.as_secs_f64().max(1e-6));
            if took >= MEASURE_FOR || !matches!(fetched, Ok(Ok(_))) {
                break;
            }
        }
        rate
    }

    /// Adds one connection. Each RDMA port that fails its test is left out of the next try.
    async fn connect(&self, addr: SocketAddr) -> Result<(), String> {
        loop {
            let greeted = self.greet(addr).await?;
            let (ports, refused) = match self.rdma_ports(&greeted) {
                Ok(ports) => (ports, None),
                Err(why) => (None, Some(why)),
            };
            let Some((rdma, port, theirs)) = ports else {
                let unused = self.inner.bulk.plain && greeted.same_site && !greeted.terms.plain;
                let unused = unused
                    .then(|| "the peer does not set transfer.plain_tcp; set it on both".to_owned());
                let mut connection = self.choose(greeted, None).await?;
                if refused.is_some() {
                    connection.until = clock::now() + RDMA_PAUSE;
                }
                let (carrier, why) =
                    (Carrier::over_tcp(connection.records.plain), refused.or(unused));
                self.pool.note(|stats| (stats.carrier, stats.why) = (Some(carrier), why));
                self.pool.put(connection);
                return Ok(());
            };
            match self.with_rdma(greeted, &rdma, (port, theirs)).await {
                Ok(connection) => {
                    self.pool.put(connection);
                    return Ok(());
                }
                Err(why) => self.pool.rdma_failed(port, why),
            }
        }
    }

    async fn greet(&self, addr: SocketAddr) -> Result<Greeted, String> {
        let (inner, node) = (&*self.inner, self.pool.node);
        let greeting = async {
            let rule = Rule::Member { node, host: Arc::clone(&inner.host) };
            let opened =
                tcp::connect(&inner.identity, &*inner.sockets.tcp, Alpn::Bulk, rule, addr).await?;
            let (pipe, secret) = opened.into_pipe()?;
            let mut records = Records::new(pipe, &secret, false, inner.limits.idle);
            let (theirs, terms): (Hello, Terms) =
                records.read().await.map_err(|e| e.to_string())?;
            let ours = inner.hello();
            hello::check(inner, &ours, &theirs, node).map_err(|e| e.to_string())?;
            let ahead = terms.clock_ms.wrapping_sub(hello::unix_ms()).cast_signed();
            self.pool.note(|stats| stats.clock_ahead_ms = Some(ahead));
            Ok(Greeted { records, terms, same_site: ours.contact.site == theirs.contact.site })
        };
        let silent = |_| Err(format!("no answer from {}", tls_addr(addr).unwrap_or(addr)));
        tokio::time::timeout(inner.limits.connect * 2, greeting).await.unwrap_or_else(silent)
    }

    /// The ports to connect, ours and the holder's, if RDMA is meant to be used; or why it cannot be.
    fn rdma_ports(&self, greeted: &Greeted) -> Result<Option<(Arc<Rdma>, usize, usize)>, String> {
        let (rdma, theirs) = match (self.inner.rdma.get(), &greeted.terms.ports) {
            _ if !greeted.same_site => return Ok(None),
            (None, Err(_)) => return Ok(None),
            (None, Ok(_)) => return Err("transfer.rdma is off here; set it on both nodes".into()),
            (Some(Err(why)), _) => return Err(format!("no RDMA here: {why}")),
            (_, Err(why)) => return Err(format!("no RDMA at the peer: {}", rdma::printable(why))),
            (Some(Ok(rdma)), Ok(theirs)) => (rdma, theirs),
        };
        let mut known = self.pool.known();
        known.failed_ports.retain(|_, (until, _)| *until > clock::now());
        let mut pairs = rdma::choose::pairs(&rdma.addresses(), theirs);
        pairs.retain(|(ours, _)| !known.failed_ports.contains_key(ours));
        known.dialled += 1;
        match (pairs.get(known.dialled % pairs.len().max(1)), known.failed_ports.values().next()) {
            (Some(&(ours, theirs)), _) => Ok(Some((rdma, ours, theirs))),
            (None, Some((_, why))) => Err(why.clone()),
            (None, None) => Err("no RDMA port here is of the peer's kind (InfiniBand, RoCE with IPv4 or with IPv6); \
                                 name matching ones in transfer.rdma_devices"
                .into()),
        }
    }

    async fn choose(
        &self,
        greeted: Greeted,
        rdma: Option<(QueuePair, u16)>,
    ) -> Result<Connection, String> {
        let Greeted { mut records, terms, same_site } = greeted;
        records.plain = self.inner.bulk.plain && terms.plain && same_site;
        let choice = (&*self.inner.hello(), Choice { plain: records.plain, rdma });
        records.write(&choice).await.map_err(|e| e.to_string())?;
        Ok(Connection { records, rdma: None, until: clock::now() + LIFETIME, counted: None })
    }

    /// Connects two queue pairs, and tests them with a block: a wrong GID or MTU shows no sooner.
    async fn with_rdma(
        &self,
        greeted: Greeted,
        rdma: &Rdma,
        (port, theirs): (usize, usize),
    ) -> Result<Connection, String> {
        let (mut queue, ours) = rdma.queue(port)?;
        let mut connection = self.choose(greeted, Some((ours, theirs as u16))).await?;
        let answer: RdmaAnswer = connection.records.read().await.map_err(|e| e.to_string())?;
        let theirs =
            answer.map_err(|why| format!("no RDMA at the peer: {}", rdma::printable(&why)))?;
        rdma.connect(&mut queue, ours, theirs)?;
        connection.rdma = Some(Receiving { queue, port, route: rdma.route(port, theirs.port) });
        let scratch = Scratch::new(1, Some(rdma))?;
        let job = scratch.job(&self.inner, self.pool.node, 1);
        let (carrier, why) =
            connection.fetch(&job, &[0]).await.map_err(|failure| failure.to_string())?;
        self.pool.note(|stats| (stats.carrier, stats.why) = (Some(carrier), why.map(String::from)));
        Ok(connection)
    }
}
