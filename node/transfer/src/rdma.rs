//! This node's RDMA ports, their queue pairs, and the memory that is registered with them.

pub(crate) mod choose;

use crate::clock;
use crate::config::RdmaConfig;
use kernels::Pool;
use kernels::rdma::{self, Address, Peer, Port, Registration};
use protocol::wire::bulk::{BATCH_MAX, QueuePair, RdmaPort};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::unix::pipe;

/// A port may become active long after a machine's start.
const OPEN_AGAIN: Duration = Duration::from_secs(30);
const LOCK_LIMIT: &str = "raise the limit on locked memory (LimitMEMLOCK=infinity for a service, `ulimit -l unlimited` in a shell) and restart the node";

/// A queue pair whose completions can be awaited.
pub(crate) struct Queue<S> {
    /// Only tells when its descriptor is readable, which tokio cannot do safely for other types.
    events: pipe::Receiver,
    pub(crate) pair: rdma::Queue<S>,
}

impl<S> Queue<S> {
    /// Waits until the card is done with the oldest slot. Cancel safe.
    pub(crate) async fn completion(&mut self) -> io::Result<(S, usize)> {
        loop {
            if let Some(done) = self.pair.poll()? {
                return Ok(done);
            }
            self.events.readable().await?;
            // Clears the readiness; `poll` takes the events.
            let _ = self.events.try_io(|| Err::<(), _>(ErrorKind::WouldBlock.into()));
        }
    }
}

/// A peer's words, fit for a log or a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(400).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An error of the library with its remedy.
fn explain(error: &io::Error) -> String {
    let remedy = match error.kind() {
        ErrorKind::NotFound => {
            "install the package ibverbs-providers (or rdma-core) and restart the node"
        }
        ErrorKind::OutOfMemory => LOCK_LIMIT,
        ErrorKind::PermissionDenied => {
            "give this user access to /dev/infiniband and a limit on locked memory above 0"
        }
        _ => "check the port with `ibv_devinfo`, or name another in transfer.rdma_devices",
    };
    format!("{error}; {remedy}")
}

fn wire(Address { gid, lid, mtu }: Address) -> RdmaPort {
    RdmaPort { gid, lid, mtu }
}

fn describe(port: RdmaPort) -> String {
    let address = port
        .lid
        .map_or(Ipv6Addr::from(port.gid).to_canonical().to_string(), |lid| format!("LID {lid}"));
    format!("{address}, MTU {}", port.mtu)
}

fn name(port: &Port) -> String {
    format!("{}:{} ({})", port.card.name, port.number, describe(wire(port.address)))
}

/// The ports that `devices` names, each with its best address.
fn open(devices: &[String], own: &[IpAddr]) -> Result<Vec<Port>, String> {
    let found = rdma::ports().map_err(|error| explain(&error))?;
    if found.is_empty() {
        return Err("no active port has InfiniBand or RoCE v2; check `ibv_devinfo`, and that /dev/infiniband is visible".into());
    }
    let listed: Vec<_> =
        found.iter().map(|it| (it.card.name.as_str(), it.number, wire(it.address))).collect();
    let chosen = choose::ports(&listed, devices, own).map_err(|wrong| {
        let names: Vec<_> = found.iter().map(name).collect();
        format!(
            "no active port is {wrong:?}; give transfer.rdma_devices one of {}",
            names.join(", ")
        )
    })?;
    Ok(chosen.into_iter().filter_map(|at| found.get(at).cloned()).collect())
}

/// The RDMA ports that a node would use, in words; or why there are none, with the remedy.
pub fn rdma_ports(devices: &[String], own: &[IpAddr]) -> Result<Vec<String>, String> {
    Ok(open(devices, own)?.iter().map(name).collect())
}

/// The ports in use.
pub(crate) struct Rdma {
    ports: Vec<Port>,
    traffic_class: u8,
    _probe: Vec<Registration>,
    pools: Mutex<Vec<(Arc<Pool>, Vec<Registration>)>>,
}

impl Rdma {
    fn open(config: &RdmaConfig, probe: &Arc<Pool>) -> Result<Arc<Self>, String> {
        let ports = open(&config.devices, &config.addresses)?;
        let rdma = Self {
            ports,
            traffic_class: config.traffic_class,
            _probe: Vec::new(),
            pools: Mutex::default(),
        };
        let registered = rdma.register(probe)?;
        tracing::info!("RDMA uses {}", rdma.ports.iter().map(name).collect::<Vec<_>>().join(", "));
        Ok(Arc::new(Self { _probe: registered, ..rdma }))
    }

    fn registrations(&self, pool: &Arc<Pool>) -> Vec<Registration> {
        let cards =
            self.ports.chunk_by(|a, b| Arc::ptr_eq(&a.card, &b.card)).filter_map(<[Port]>::first);
        cards.map(|port| Registration::new(Arc::clone(&port.card), Arc::clone(pool))).collect()
    }

    /// Registers all of a small pool with each card.
    pub(crate) fn register(&self, pool: &Arc<Pool>) -> Result<Vec<Registration>, String> {
        let mut registrations = self.registrations(pool);
        let populated = pool.populate(0..pool.slots());
        populated
            .and_then(|()| registrations.iter_mut().try_for_each(Registration::update))
            .map_err(|e| explain(&e))?;
        Ok(registrations)
    }

    pub(crate) fn addresses(&self) -> Vec<RdmaPort> {
        self.ports.iter().map(|port| wire(port.address)).collect()
    }

    pub(crate) fn route(&self, ours: usize, theirs: RdmaPort) -> String {
        format!(
            "from ({}) to {}",
            describe(theirs),
            self.ports.get(ours).map(name).unwrap_or_default()
        )
    }

    /// A new queue pair on one of the ports, and what its peer must know of it.
    pub(crate) fn queue<S>(&self, port: usize) -> Result<(Queue<S>, QueuePair), String> {
        let port = self.ports.get(port).ok_or("there is no such port")?;
        let queue = rdma::Queue::new(port, BATCH_MAX as u16).map_err(|error| explain(&error))?;
        // Random, so that late packets of an earlier pair with this number are dropped.
        let first_packet = getrandom::u32().map_err(|error| error.to_string())?;
        let ours = QueuePair { port: wire(port.address), number: queue.number(), first_packet };
        let events =
            queue.as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd_unchecked);
        Ok((Queue { events: events.map_err(|error| error.to_string())?, pair: queue }, ours))
    }

    pub(crate) fn connect<S>(
        &self,
        queue: &mut Queue<S>,
        ours: QueuePair,
        theirs: QueuePair,
    ) -> Result<(), String> {
        let QueuePair { port: RdmaPort { gid, lid, mtu }, number, first_packet } = theirs;
        let peer = Peer { address: Address { gid, lid, mtu }, number, first_packet };
        queue.pair.connect(peer, ours.first_packet, self.traffic_class).map_err(|error| {
            format!(
                "({}) does not reach ({}): {}",
                describe(ours.port),
                describe(theirs.port),
                explain(&error)
            )
        })
    }
}

/// The ports, or why there are none.
type Opened = Result<Arc<Rdma>, String>;

/// RDMA as it is configured, and whether that works.
pub(crate) struct Fabric {
    config: Option<RdmaConfig>,
    /// With the time of the last try.
    opened: Mutex<Option<(Opened, Instant)>>,
    /// Why DRAM is not registered.
    unregistered: Mutex<Option<String>>,
}

impl Fabric {
    pub(crate) fn new(config: Option<RdmaConfig>, probe: &Arc<Pool>) -> Self {
        let opened = config.as_ref().map(|config| (Rdma::open(config, probe), clock::now()));
        let fabric = Self { config, opened: Mutex::new(opened), unregistered: Mutex::default() };
        fabric.warning().inspect(|warning| tracing::warn!("{warning}"));
        fabric
    }

    /// `None` if it is off.
    pub(crate) fn get(&self) -> Option<Opened> {
        lock(&self.opened).as_ref().map(|(rdma, _)| rdma.clone())
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let why = self.get()?.err().or_else(|| lock(&self.unregistered).clone())?;
        Some(format!("blocks go without RDMA: {why}"))
    }

    /// See [`crate::Transfer::register`].
    pub(crate) fn register(&self, pools: &[Arc<Pool>], probe: &Arc<Pool>) {
        let due = lock(&self.opened)
            .as_ref()
            .is_some_and(|(rdma, at)| rdma.is_err() && *at + OPEN_AGAIN < clock::now());
        if let Some(config) = self.config.as_ref().filter(|_| due) {
            let opened = Rdma::open(config, probe);
            *lock(&self.opened) = Some((opened, clock::now()));
        }
        let Some(Ok(rdma)) = self.get() else { return };
        let mut known = lock(&rdma.pools);
        known.retain(|(pool, _)| pools.iter().any(|it| Arc::ptr_eq(it, pool)));
        for pool in pools {
            if !known.iter().any(|(it, _)| Arc::ptr_eq(it, pool)) {
                known.push((Arc::clone(pool), rdma.registrations(pool)));
            }
        }
        for error in
            known.iter_mut().flat_map(|(_, cards)| cards).filter_map(|it| it.update().err())
        {
            if lock(&self.unregistered).replace(explain(&error)).is_none() {
                tracing::warn!("blocks go without RDMA: {}", explain(&error));
            }
        }
    }
}
