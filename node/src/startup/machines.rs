//! Builds the pure machines from the configuration.

use crate::actors::records::disk;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::data_dir::DataDir;
use crate::database::database_error;
use common::{CliError, entropy};
use policy::Spec;
use wiring::request::Context;

/// The machines, not yet running.
pub(super) struct Machines {
    pub(super) gossip: gossip::Gossip,
    pub(super) router: router::Router,
    pub(super) records: state::State,
}

/// Also returns what requests read of the router.
pub(super) fn build(
    dir: &DataDir,
    membership: &Membership,
    clock: Clock,
) -> Result<(Machines, Context), CliError> {
    let mut config = gossip::Config::new(
        dir.keypair.clone(),
        dir.incarnation,
        membership.cert.clone(),
        membership.issuer,
        dir.contact(),
        u64::from_le_bytes(entropy()?),
    );
    config.level = dir.level;
    dir.config.gossip.apply(&mut config);
    let (router, index, loads) = router::Router::new(router::Config {
        params: dir.config.placement.params(),
        ..router::Config::new(dir.node(), dir.incarnation)
    });
    let policy = Spec::parse(&dir.config.placement.policy)?.built_in;
    let seed = u64::from_le_bytes(entropy()?);
    let requests = Context::new((dir.node(), dir.incarnation), (index, loads), policy, seed);
    let gossip = gossip::Gossip::new(config, clock.now());
    let kept = disk::load(&dir.records, Clock::unix()).map_err(database_error)?;
    let mut config = state::Config::new(dir.node(), dir.incarnation);
    config.home = protocol::site::Home::of(&dir.config.node.site);
    config.limit.bytes = u64::from(dir.config.http.responses_mib) << 20;
    let records = state::State::new(config, clock.now(), kept);
    Ok((Machines { gossip, router, records }, requests))
}
