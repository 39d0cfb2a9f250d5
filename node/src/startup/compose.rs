//! Puts a node together: starts its actors and jobs, and gives each part the handles that it uses.

use crate::actors::block_manager::{self, BlockManager, BlockManagerRef};
use crate::actors::dispatch::Mailboxes;
use crate::actors::frontend::{self, Frontend};
use crate::actors::gossip::{self, Gossip};
use crate::actors::machine::Driver;
use crate::actors::messages::{FrontendMessage, Routes};
use crate::actors::records::{self, Records, RecordsRef};
use crate::actors::router_shard::{self, RouterShard};
use crate::actors::supervisor::Supervisor;
use crate::actors::tables::{self, Tables, TablesRef};
use crate::actors::transfer_agent::fetches::Fetches;
use crate::actors::transfer_agent::host::Services;
use crate::actors::transfer_agent::{self, TransferAgent};
use crate::admin::feed::Feed;
use crate::admin::routes::{Parts, ReloadCall, routes};
use crate::admin::sources::Sources;
use crate::blocks::bucket::Bucket;
use crate::blocks::memory::Memory;
use crate::blocks::orders::Orders;
use crate::blocks::pools::Pools;
use crate::blocks::purges::Purges;
use crate::blocks::removals::Removals;
use crate::catalog::{Catalog, Learner};
use crate::cluster::admission::Admissions;
use crate::cluster::duplicate::Duplicates;
use crate::cluster::enforcer::Enforcer;
use crate::cluster::heartbeat::Reporter;
use crate::cluster::peers::Peers;
use crate::cluster::pull::Puller;
use crate::cluster::reconnect::Search;
use crate::cluster::watch::Watch;
use crate::cluster::{network, tokens};
use crate::config::LiveConfig;
use crate::data_dir::DataDir;
use crate::engines::loaded::EVENTS_MAX;
use crate::engines::manager::Manager;
use crate::engines::standby::OnDemand;
use crate::engines::table::Engines;
use crate::engines::tiers::Tiers;
use crate::events::{Event, Events};
use crate::monitor::Monitor;
use crate::monitor::traces::Exporter;
use crate::outdated::Outdated;
use crate::requests::attempt::Local;
use crate::requests::entry::Requests;
use crate::requests::view::View;
use crate::startup::base::Base;
use crate::startup::machines;
use crate::startup::reload::Reloader;
use crate::tenants::Tenants;
use crate::usage::{Accounting, UsageLedger};
use crate::weights::Weights;
use arc_swap::ArcSwap;
use audit::Audit;
use common::CliError;
use ractor::ActorRef;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::signal::unix::Signal;
use tokio::sync::{Semaphore, mpsc};

/// The parts that starting and stopping wait for.
pub(super) struct Composed {
    pub(super) supervisor: Supervisor,
    pub(super) frontend: ActorRef<FrontendMessage>,
    pub(super) view: Arc<View>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) removals: Arc<Removals>,
    pub(super) audit: Arc<Audit>,
    pub(super) puller: Arc<Puller>,
    pub(super) reloads: mpsc::Sender<ReloadCall>,
}

/// The frontend serves the routes once it is sent them. `peer` is the argument of `join`, with its addresses.
pub(super) async fn compose(
    dir: &DataDir,
    base: Base,
    peer: Option<(String, Vec<SocketAddr>)>,
    hangups: Signal,
) -> Result<(Composed, Routes), CliError> {
    let Base {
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
    } = base;
    let (config, members, (network, received)) = (&dir.config, &peers.members, network);
    let (machines, context) = machines::build(dir, &members.membership(), clock)?;
    let admin_key = blake3::hash(dir.admin_key()?.as_bytes());
    let (feed, heard) = (Arc::<Feed>::default(), events.subscribe());
    let audit = start_audit(dir, &events)?;
    let ledger = UsageLedger::load(&dir.records)?;
    let cards = config.node.data_dir.join("cards");
    let catalog = Arc::new(Catalog::new(&cards, !members.others().is_empty()));
    let (engines, pools, drain) =
        (Arc::<Engines>::default(), Arc::<Pools>::default(), Arc::default());
    let (live, outdated) =
        (LiveConfig::new(ArcSwap::from_pointee(config.clone())), Outdated::default());

    // The actors that run a pure machine.
    let supervisor = Supervisor::start(jobs.clone()).await?;
    let state = router_shard::State {
        router: Driver::new(machines.router, clock),
        dispatcher: dispatcher.clone(),
    };
    let router_shard = supervisor.spawn("router shard", RouterShard, state).await?;
    let state = block_manager::State {
        stores: Driver::new(Default::default(), clock),
        disks: Default::default(),
        pools: pools.clone(),
        engines: engines.clone(),
        dispatcher: dispatcher.clone(),
        callers: Default::default(),
    };
    let block_manager =
        BlockManagerRef(supervisor.spawn("block manager", BlockManager, state).await?);
    let ((membership, learnt), gossip) =
        (mpsc::unbounded_channel(), Driver::new(machines.gossip, clock));
    let state = gossip::State {
        gossip,
        members: members.clone(),
        dispatcher: dispatcher.clone(),
        membership,
    };
    let gossip = supervisor.spawn("gossip actor", Gossip, state).await?;
    let writer = records::disk::Writer::start(dir.records.clone(), dispatcher.clone())?;
    let state =
        records::State::new(Driver::new(machines.records, clock), writer, dispatcher.clone());
    let records = supervisor.spawn("records actor", Records, state).await?;
    let purges = Arc::new(Purges::new(table_store, block_manager.clone(), events.clone()));
    let transfer = Arc::downgrade(&peers.transfer);
    purges
        .keepers
        .lock()
        .push(Box::new(move |_| transfer.upgrade().map(|it| it.forget_prompts()).is_some()));
    let keys = listeners.credentials.keys.clone();
    let tenants = Arc::new(Tenants::new(keys, members.clone(), dispatcher.clone(), clock));
    let context = Arc::new(context);
    let enforcer = Enforcer {
        context: context.clone(),
        peers: peers.clone(),
        tenants: tenants.clone(),
        dispatcher: dispatcher.clone(),
        events: events.clone(),
        jobs: jobs.clone(),
    };
    let state =
        tables::State::new(Driver::new(tables, clock), peers.clone(), purges.clone(), enforcer);
    let (current, actor) =
        (state.current.clone(), supervisor.spawn("tables actor", Tables, state).await?);
    let tables = TablesRef { actor, current, members: members.clone() };

    // The path of a request.
    let monitor = Arc::new(Monitor::new(Exporter::new(live.clone(), members.id), clock));
    let (counter, exporter, stop) = (monitor.clone(), monitor.clone(), jobs.stop().clone());
    jobs.run_to_end("traces", async move { exporter.traces.run(stop).await });
    let local = Arc::new(Local {
        context,
        members: members.clone(),
        catalog,
        engines,
        on_demand: Arc::new(OnDemand::new(clock)),
        block_manager: block_manager.clone(),
        pools: pools.clone(),
        bucket,
        drain,
        monitor: monitor.clone(),
        clock,
    });
    let Local { catalog, engines, on_demand, drain, .. } = &*local;
    let requests = Arc::new(Requests {
        local: local.clone(),
        config: live.clone(),
        python: python.into(),
        transfer: peers.transfer.clone(),
        tables: tables.clone(),
        orders: Orders { peers: peers.clone(), block_manager: block_manager.clone() },
        usage: Arc::new(Accounting {
            ledger,
            records: dir.records.clone(),
            peers: peers.clone(),
            config: live.clone(),
        }),
        tenants: tenants.clone(),
        tally: Default::default(),
        journal: Arc::new(::frontend::Journal::new(move |record| counter.count(record))),
        images: Default::default(),
        dispatcher: dispatcher.clone(),
        events: events.clone(),
        jobs: jobs.clone(),
    });
    let keeper = Arc::downgrade(&requests);
    purges
        .keepers
        .lock()
        .push(Box::new(move |_| keeper.upgrade().map(|it| it.images.forget()).is_some()));

    // The actors that do I/O.
    let weights = Arc::new(Weights::new(peers.clone()));
    let duplicates = Duplicates {
        members: members.clone(),
        data_dir: config.node.data_dir.clone(),
        jobs: jobs.clone(),
    };
    let admissions = Admissions {
        tables: tables.clone(),
        records: dir.records.clone(),
        dispatcher: dispatcher.clone(),
        events: events.clone(),
    };
    let sources = Arc::new(Sources {
        requests: requests.clone(),
        records: RecordsRef::new(records.clone()),
        audit: audit.clone(),
        outdated: outdated.clone(),
        feed: feed.clone(),
    });
    let node = members.id.to_string();
    jobs.run("event-feed", async move { feed.follow(heard, node).await });
    let services = Arc::new(Services {
        sources: sources.clone(),
        admissions,
        duplicates: duplicates.clone(),
        requests: requests.clone(),
        weights: weights.clone(),
        records_mail: Arc::new(Semaphore::new(gossip::RECORDS_MAIL_MAX)),
    });
    let fetches = Fetches::new(block_manager.clone(), jobs.clone(), move |from, bytes| {
        monitor.history.lock().add_fetched(monitor.now(), from, bytes);
    });
    let state = transfer_agent::State::new(peers.clone(), fetches, services.clone());
    let transfer_agent = supervisor.spawn("transfer agent", TransferAgent, state).await?;
    let reporter = Arc::new(Reporter {
        config: live,
        pools,
        engines: engines.clone(),
        on_demand: on_demand.clone(),
        members: members.clone(),
        catalog: catalog.clone(),
        block_manager: block_manager.clone(),
        dispatcher: dispatcher.clone(),
        drain: drain.clone(),
    });
    let state = frontend::State::new(
        listeners,
        outdated.clone(),
        reporter.clone(),
        events.clone(),
        jobs.clone(),
        clock,
    );
    let frontend = supervisor.spawn("frontend", Frontend, state).await?;
    dispatcher.connect(Mailboxes {
        frontend: frontend.clone(),
        router_shard,
        block_manager: block_manager.0.clone(),
        transfer_agent,
        gossip,
        records,
    });
    host.open(&services);

    // Nobody is served before this node knows what was withdrawn while it was down.
    let (peer, named) = peer.unzip();
    let puller = Arc::new(Puller {
        tables: tables.clone(),
        named: named.clone().unwrap_or_default().into(),
    });
    puller.catch_up().await;
    jobs.outcome()?;
    if peer.is_none() {
        tokens::offer_join(dir, &tables).await;
    }
    let reloader = Reloader {
        args: dir.args.clone(),
        file: Arc::new(config.clone()),
        requests: requests.clone(),
        manager: engine_manager(&requests, &reporter, &purges, weights),
        frontend: frontend.clone(),
        audit: audit.clone(),
        log_filter: dir.log_filter.clone(),
        outdated,
    };
    reloader.publish();
    reloader.manager.balance().await;
    reporter.report().await;
    reloader.manager.apply();
    let _ = members.caught_up.set(());
    dispatcher.to_network(network::Command::Dial(named.unwrap_or_default()));

    let removals = Arc::new(Removals::new(block_manager, events));
    let view = Arc::new(View {
        requests: requests.clone(),
        records: sources.records.clone(),
        purges,
        admin_key,
    });
    let (reloads, asked) = mpsc::channel(1);
    let node = Composed { supervisor, frontend, view, reporter, removals, audit, puller, reloads };
    let watch = Watch {
        members: members.clone(),
        catalog: catalog.clone(),
        records: dir.records.clone(),
        dispatcher: dispatcher.clone(),
        tables,
        tenants: tenants.clone(),
        network,
        duplicates: duplicates.clone(),
        jobs: jobs.clone(),
    };
    jobs.run("membership", watch.run(learnt));
    jobs.run("network-receive", gossip::receive(dispatcher, tenants, received));
    node.start_jobs(&peers, duplicates, config.cluster.advertise.clone(), peer);
    jobs.run("reload", reloader.run(asked, hangups));
    let parts = Parts {
        view: node.view.clone(),
        sources,
        removals: node.removals.clone(),
        frontend: node.frontend.clone(),
        reloads: node.reloads.clone(),
    };
    Ok((node, routes(parts)))
}

fn engine_manager(
    requests: &Requests,
    reporter: &Arc<Reporter>,
    purges: &Arc<Purges>,
    weights: Arc<Weights>,
) -> Arc<Manager> {
    let Requests { local, tables, events, jobs, .. } = requests;
    let (members, clock) = (&local.members, local.clock);
    Arc::new(Manager {
        lineup: Default::default(),
        tiers: Tiers::new(reporter.clone(), members.clone(), purges.clone(), clock).into(),
        mail: Arc::new(Semaphore::new(EVENTS_MAX)),
        reporter: reporter.clone(),
        members: members.clone(),
        tables: tables.clone(),
        weights,
        events: events.clone(),
        jobs: jobs.clone(),
        clock,
    })
}

impl Composed {
    /// Starts the jobs that can be restarted.
    fn start_jobs(
        &self,
        peers: &Peers,
        duplicates: Duplicates,
        advertised: Vec<SocketAddr>,
        peer: Option<String>,
    ) {
        let Requests { local, usage, tenants, dispatcher, jobs, .. } = &*self.view.requests;
        let search = Arc::new(Search {
            members: peers.members.clone(),
            transfer: peers.transfer.clone(),
            puller: self.puller.clone(),
            dispatcher: dispatcher.clone(),
            duplicates,
            drain: local.drain.clone(),
            clock: local.clock,
            advertised,
            peer,
        });
        let learner = Arc::new(Learner { catalog: local.catalog.clone(), peers: peers.clone() });
        let memory = Arc::new(Memory {
            block_manager: local.block_manager.clone(),
            pools: local.pools.clone(),
            transfer: peers.transfer.clone(),
            rdma: self.view.requests.config.load().transfer.rdma,
        });
        jobs.keep_running("dram", &memory, Memory::run);
        jobs.keep_running("heartbeat", &self.reporter, Reporter::run);
        jobs.keep_running("reconnect", &search, Search::run);
        jobs.keep_running("secrets", &self.puller, Puller::keep_secrets);
        jobs.keep_running("quotas", tenants, Tenants::report);
        jobs.keep_running("model-cards", &learner, Learner::run);
        jobs.keep_running("purge-settle", &self.view.purges, Purges::settle);
        jobs.keep_running("removals", &self.removals, Removals::run);
        jobs.keep_running("usage", usage, Accounting::keep);
        if let Some(bucket) = &local.bucket {
            jobs.keep_running("bucket-check", bucket, Bucket::watch);
            jobs.keep_running("bucket-sweep", bucket, Bucket::sweep);
        }
    }
}

/// Opens the audit log, and notes the start in it.
fn start_audit(dir: &DataDir, events: &Events) -> Result<Arc<Audit>, CliError> {
    let folder = dir.config.node.data_dir.join("audit");
    let keep = dir.config.audit.keep();
    let audit = Audit::start(folder.clone(), dir.records.clone(), keep, events.subscribe())
        .map_err(|error| {
            CliError::new(
                format!("cannot use {}: {error}", folder.display()),
                "check the folder and its disk",
            )
        })?;
    events.publish(Event::Start {
        node: dir.node().to_string(),
        boot: dir.incarnation.counter,
        max_age_s: dir.config.max_ages(),
    });
    Ok(Arc::new(audit))
}
