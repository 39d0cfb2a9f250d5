//! The first stage of a start: all that can be refused, such as a port in use.

use crate::actors::dispatch::Dispatcher;
use crate::actors::gossip;
use crate::actors::transfer_agent::host::Host;
use crate::bind;
use crate::blocks::bucket::Bucket;
use crate::clock::Clock;
use crate::cluster::enforcer::removal_error;
use crate::cluster::members::Members;
use crate::cluster::membership::Membership;
use crate::cluster::network;
use crate::cluster::peers::Peers;
use crate::config::Config;
use crate::data_dir::DataDir;
use crate::events::Events;
use crate::http::Listeners;
use crate::jobs::Jobs;
use crate::table_store::TableStore;
use common::CliError;
use protocol::wire::handshake::VERSION;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

pub(super) struct Base {
    pub(super) clock: Clock,
    pub(super) jobs: Jobs,
    pub(super) events: Events,
    pub(super) peers: Peers,
    pub(super) table_store: Arc<TableStore>,
    pub(super) tables: tables::Tables,
    pub(super) bucket: Option<Arc<Bucket>>,
    pub(super) python: Option<Arc<policy::Policy>>,
    pub(super) listeners: Listeners,
    pub(super) host: Arc<Host>,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) network: (mpsc::Sender<network::Command>, mpsc::Receiver<network::Event>),
}

impl Base {
    pub(super) async fn open(dir: &DataDir, membership: Membership) -> Result<Self, CliError> {
        let (config, clock, jobs, events) =
            (&dir.config, Clock::start(), Jobs::default(), Events::new());
        let (table_store, stored) = TableStore::load(dir.records.clone())?;
        let me = tables::Config {
            keypair: dir.keypair.clone(),
            incarnation: dir.incarnation,
            version: VERSION,
            cert: membership.cert.clone(),
            secrets: membership.secrets(),
        };
        let (table_store, tables) = (Arc::new(table_store), tables::Tables::new(me, stored));
        if let Some(by) = tables.access().gone().get(&dir.node()) {
            return Err(removal_error(dir.node(), *by));
        }
        let members = Arc::new(Members::load(dir, membership, tables::AccessView::of(&tables))?);
        let bucket = Bucket::open(
            &config.bucket,
            members.clone(),
            table_store.clone(),
            dir.records.clone(),
            events.clone(),
        )?;
        let python = config.placement.start_python(&config.node.data_dir).await?;
        let listeners = Listeners::bind(config)?;
        let host = Arc::new(Host::default());
        let transfer = bind_transfer(config, &members, host.clone())?;
        let (commands, orders) = mpsc::channel(network::COMMANDS_MAX);
        let (heard, received) = mpsc::channel(gossip::MAIL_MAX);
        let (access, listen) = (members.access.subscribe(), config.cluster.listen);
        let swarm_key = Arc::new(move || access.borrow().secrets.swarm_key);
        let (pipes, site) = (transfer.clone(), &config.node.site);
        jobs.run(
            "network",
            network::start(&dir.keypair, swarm_key, listen, pipes, site, orders, heard)?,
        );
        let (peers, dispatcher) =
            (Peers { members, transfer }, Arc::new(Dispatcher::new(commands.clone())));
        let network = (commands, received);
        Ok(Self {
            clock,
            jobs,
            events,
            peers,
            table_store,
            tables,
            bucket,
            python,
            listeners,
            host,
            dispatcher,
            network,
        })
    }
}

/// Tries what [`Base::open`] and the engines may refuse, so that a node is not admitted only to fail.
pub(super) async fn try_out(config: &Config) -> Result<(), CliError> {
    config.bucket.check().map_err(crate::blocks::bucket::unusable)?;
    config.engine.0.iter().try_for_each(crate::engines::check::check)?;
    config.placement.start_python(&config.node.data_dir).await?;
    let _http = Listeners::bind(config)?;
    let listen = config.cluster.listen;
    let _transfer =
        transfer::Sockets::bind(listen, config.transfer.udp).map_err(bind::transfer_fault)?;
    let tcp = tokio::net::TcpListener::bind(listen).await;
    tcp.map(drop).map_err(|error| bind::fault(bind::Listener::ClusterTcp, listen, &error))
}

fn bind_transfer(
    config: &Config,
    members: &Members,
    host: Arc<Host>,
) -> Result<Arc<transfer::Transfer>, CliError> {
    let config = transfer::TransferConfig {
        listen: config.cluster.listen,
        udp: config.transfer.udp,
        keypair: members.keypair.clone(),
        hello: members.hello(),
        trust: members.access.borrow().trust.clone(),
        // A peer that died takes its requests' engine time no longer than gossip takes to notice.
        limits: transfer::Limits {
            idle: Duration::from_secs(5),
            keep_alive: Duration::from_millis(1500),
            ..transfer::Limits::default()
        },
        throttle_bytes_s: config.transfer.throttle_bytes_s(),
        bulk: config.transfer.bulk(config.cluster.addresses()),
        workers: transfer::workers()
            .map_err(|error| CliError::new(error, "raise the limit on threads for this process"))?,
    };
    transfer::Transfer::bind(config, host).map_err(bind::transfer_fault)
}
