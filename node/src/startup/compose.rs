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
use crate::actors::transfer_agent::fetches::Fetches;
use crate::actors::transfer_agent::host::Services;
use crate::actors::transfer_agent::{self, TransferAgent};
use crate::admin::routes::{Parts, routes};
use crate::blocks::bucket::Bucket;
use crate::blocks::orders::Orders;
use crate::blocks::purges::Purges;
use crate::blocks::removals::Removals;
use crate::catalog::{Catalog, Learner};
use crate::cluster::admission::Admissions;
use crate::cluster::duplicate::Duplicates;
use crate::cluster::heartbeat::Reporter;
use crate::cluster::peers::Peers;
use crate::cluster::reconnect::Search;
use crate::cluster::watch::Watch;
use crate::data_dir::DataDir;
use crate::engines::loaded::{EVENTS_MAX, Started, Starter};
use crate::engines::manager::Manager;
use crate::engines::start::Served;
use crate::engines::table::Engines;
use crate::events::{Event, Events};
use crate::requests::attempt::Local;
use crate::requests::entry::Requests;
use crate::requests::view::View;
use crate::startup::base::Base;
use crate::startup::machines;
use crate::usage::{Accounting, UsageLedger};
use audit::Audit;
use common::CliError;
use protocol::time::Span;
use ractor::ActorRef;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// The parts that starting and stopping wait for.
pub(super) struct Composed {
    pub(super) supervisor: Supervisor,
    pub(super) frontend: ActorRef<FrontendMessage>,
    pub(super) view: Arc<View>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) removals: Arc<Removals>,
    pub(super) audit: Arc<Audit>,
}

/// The frontend serves the routes once it is sent them. `peer` is the argument of `join`.
pub(super) async fn compose(
    dir: &DataDir,
    base: Base,
    served: Served,
    peer: Option<String>,
) -> Result<(Composed, Routes), CliError> {
    let Base {
        clock,
        jobs,
        events,
        peers,
        purge_log,
        bucket,
        python,
        listeners,
        host,
        dispatcher,
        network,
    } = base;
    let (config, members, (network, received)) = (&dir.config, &peers.members, network);
    let (machines, context) = machines::build(dir, &members.membership(), &served, clock)?;
    let admin_key = dir.admin_key()?;
    let audit = start_audit(dir, &events)?;
    let missed_purges = purge_log.at_start(served.disks.values().map(|(tier, _)| &**tier))?;
    let ledger = UsageLedger::load(&dir.records)?;
    let cards = config.node.data_dir.join("cards");
    let catalog = Arc::new(Catalog::new(served.models, &cards, members.roster.all().len() > 1));
    let (engines, drain) = (Arc::<Engines>::default(), Arc::default());

    // The actors that run a pure machine.
    let supervisor = Supervisor::start(jobs.clone()).await?;
    let state = router_shard::State {
        router: Driver::new(machines.router, clock),
        dispatcher: dispatcher.clone(),
    };
    let router_shard = supervisor.spawn("router shard", RouterShard, state).await?;
    let state = block_manager::State {
        stores: Driver::new(machines.stores, clock),
        disks: served.disks.iter().map(|(storage, (tier, _))| (*storage, tier.clone())).collect(),
        engines: engines.clone(),
        dispatcher: dispatcher.clone(),
        callers: Default::default(),
    };
    let block_manager =
        BlockManagerRef(supervisor.spawn("block manager", BlockManager, state).await?);
    block_manager.send(missed_purges);
    served
        .disks
        .into_iter()
        .for_each(|(storage, (_, told))| block_manager.follow_disk(storage, told));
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

    // The path of a request.
    let local = Arc::new(Local {
        context: Arc::new(context),
        members: members.clone(),
        catalog,
        engines,
        block_manager: block_manager.clone(),
        bucket,
        drain,
        clock,
    });
    let Local { catalog, engines, drain, .. } = &*local;
    let requests = Arc::new(Requests {
        local: local.clone(),
        placement: config.placement.clone(),
        python,
        transfer: peers.transfer.clone(),
        purges: Arc::new(Purges::new(
            purge_log,
            peers.clone(),
            block_manager.clone(),
            events.clone(),
        )),
        orders: Orders { peers: peers.clone(), block_manager: block_manager.clone() },
        usage: Arc::new(Accounting { ledger, records: dir.records.clone(), peers: peers.clone() }),
        tally: Default::default(),
        dispatcher: dispatcher.clone(),
        events: events.clone(),
        jobs: jobs.clone(),
    });

    // The actors that do I/O.
    let duplicates = Duplicates {
        members: members.clone(),
        data_dir: config.node.data_dir.clone(),
        jobs: jobs.clone(),
    };
    let admissions = Admissions {
        members: members.clone(),
        records: dir.records.clone().into(),
        dispatcher: dispatcher.clone(),
        events: events.clone(),
    };
    let services = Arc::new(Services {
        admissions,
        duplicates: duplicates.clone(),
        requests: requests.clone(),
        dram: served.dram,
    });
    let fetches = Fetches::new(block_manager.clone(), jobs.clone());
    let state = transfer_agent::State { peers: peers.clone(), fetches, services: services.clone() };
    let transfer_agent = supervisor.spawn("transfer agent", TransferAgent, state).await?;
    let reporter = Arc::new(Reporter {
        engines: engines.clone(),
        catalog: catalog.clone(),
        block_manager: block_manager.clone(),
        dispatcher: dispatcher.clone(),
        drain: drain.clone(),
    });
    let drain_within = Span::secs(config.node.drain_s.into());
    let state =
        frontend::State::new(listeners, drain_within, reporter.clone(), jobs.clone(), clock);
    let frontend = supervisor.spawn("frontend", Frontend, state).await?;
    dispatcher.connect(Mailboxes {
        frontend: frontend.clone(),
        router_shard,
        block_manager: block_manager.0.clone(),
        transfer_agent,
        gossip,
        records: records.clone(),
    });
    host.open(&services);

    let removals = Arc::new(Removals::new(block_manager, events));
    let view = Arc::new(View { requests: requests.clone(), records: RecordsRef::new(records) });
    let node = Composed { supervisor, frontend, view, reporter, removals, audit };
    node.start_engines(served.engines);
    let watch = Watch {
        members: members.clone(),
        catalog: catalog.clone(),
        records: dir.records.clone(),
        dispatcher: dispatcher.clone(),
        network,
        duplicates: duplicates.clone(),
        jobs: jobs.clone(),
    };
    jobs.run("membership", watch.run(learnt));
    jobs.run("network-receive", gossip::receive(dispatcher, received));
    node.start_jobs(&peers, duplicates, config.cluster.advertise.clone(), peer);
    let parts = Parts {
        admin_key,
        view: node.view.clone(),
        audit: node.audit.clone(),
        removals: node.removals.clone(),
        frontend: node.frontend.clone(),
        engine_warnings: served.warnings,
    };
    Ok((node, routes(parts, config)))
}

impl Composed {
    fn start_engines(&self, engines: Vec<(Started, Starter)>) {
        let Requests { local, events, jobs, .. } = &*self.view.requests;
        let manager = Manager {
            engines: local.engines.clone(),
            block_manager: local.block_manager.clone(),
            mail: Arc::new(Semaphore::new(EVENTS_MAX)),
            reporter: self.reporter.clone(),
            events: events.clone(),
            jobs: jobs.clone(),
            clock: local.clock,
        };
        engines.into_iter().for_each(|(started, starter)| manager.add(started, starter));
    }

    /// Starts the jobs that can be restarted.
    fn start_jobs(
        &self,
        peers: &Peers,
        duplicates: Duplicates,
        advertised: Vec<SocketAddr>,
        peer: Option<String>,
    ) {
        let Requests { local, purges, usage, dispatcher, jobs, .. } = &*self.view.requests;
        let search = Arc::new(Search {
            members: peers.members.clone(),
            transfer: peers.transfer.clone(),
            dispatcher: dispatcher.clone(),
            duplicates,
            drain: local.drain.clone(),
            clock: local.clock,
            advertised,
            peer,
        });
        let learner = Arc::new(Learner { catalog: local.catalog.clone(), peers: peers.clone() });
        jobs.keep_running("heartbeat", &self.reporter, Reporter::run);
        jobs.keep_running("reconnect", &search, Search::run);
        jobs.keep_running("model-cards", &learner, Learner::run);
        jobs.keep_running("purge-spread", purges, Purges::spread);
        jobs.keep_running("purge-settle", purges, Purges::settle);
        jobs.keep_running("removals", &self.removals, Removals::run);
        jobs.keep_running("usage", usage, Accounting::keep);
        local
            .bucket
            .iter()
            .for_each(|bucket| jobs.keep_running("bucket-sweep", bucket, Bucket::sweep));
    }
}

/// Opens the audit log, and notes the start in it.
fn start_audit(dir: &DataDir, events: &Events) -> Result<Arc<Audit>, CliError> {
    let folder = dir.config.node.data_dir.join("audit");
    let keep = Duration::from_secs(u64::from(dir.config.audit.keep_days) * 86_400);
    let audit = Audit::start(folder.clone(), dir.records.clone(), keep, events.subscribe())
        .map_err(|error| {
            CliError::new(
                format!("cannot use {}: {error}", folder.display()),
                "check the folder and its disk",
            )
        })?;
    let rules =
        dir.config.kv.tenants.iter().filter_map(|(name, it)| Some((name.clone(), it.max_age_s?)));
    events.publish(Event::Start {
        node: dir.node().to_string(),
        boot: dir.incarnation.counter,
        max_age_s: rules.collect(),
    });
    Ok(Arc::new(audit))
}
