//! `reload`, SIGHUP and `config check`. All that can be refused is checked first, so a reload applies whole or not
//! at all.

use crate::actors::messages::{FrontendMessage, GossipCall};
use crate::admin::routes::ReloadCall;
use crate::admin::types::Reloaded;
use crate::config::{Changes, Config, EngineConfig, NodeArgs};
use crate::engines;
use crate::engines::manager::Manager;
use crate::events::Event;
use crate::http::credentials::Credentials;
use crate::logging::{self, FilterHandle};
use crate::outdated::{Outdated, Part};
use crate::requests::entry::Requests;
use audit::Audit;
use common::CliError;
use policy::Spec;
use ractor::ActorRef;
use std::sync::Arc;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot};

/// Checks the files that a configuration names, apart from those of the engines that are `running`.
fn check_files(config: &Config, running: &[EngineConfig]) -> Result<(), CliError> {
    logging::configured_filter(&config.log)?;
    Credentials::read(config)?;
    config.engine.0.iter().filter(|it| !running.contains(it)).try_for_each(engines::check::check)
}

/// `dynamo-node config check`
pub(crate) fn check(args: &NodeArgs) -> Result<(), CliError> {
    logging::start(&Default::default())?;
    let config = Config::load(args)?;
    config.cluster.secret()?;
    config.bucket.check().map_err(crate::blocks::bucket::unusable)?;
    check_files(&config, &[])?;
    config.warn();
    common::print::print("the configuration is valid");
    Ok(())
}

pub(super) struct Reloader {
    /// Flags and variables keep overriding the file.
    pub(super) args: NodeArgs,
    /// The configuration in force, without the cluster's settings of tenants.
    pub(super) file: Arc<Config>,
    pub(super) requests: Arc<Requests>,
    pub(super) manager: Arc<Manager>,
    pub(super) frontend: ActorRef<FrontendMessage>,
    pub(super) audit: Arc<Audit>,
    pub(super) log_filter: FilterHandle,
    pub(super) outdated: Outdated,
}

impl Reloader {
    pub(super) async fn run(mut self, mut calls: mpsc::Receiver<ReloadCall>, mut hangups: Signal) {
        let mut tenants = self.requests.tenants.settings.subscribe();
        tenants.mark_changed();
        loop {
            let caller = tokio::select! {
                Some(caller) = calls.recv() => Some(caller),
                _ = hangups.recv() => None,
                Ok(()) = tenants.changed() => {
                    if self.publish() {
                        self.manager.balance().await;
                    }
                    continue;
                }
            };
            let outcome = self.reload().await;
            let warning = outcome.as_ref().err().map(|error| {
                format!(
                    "the last reload failed, and the earlier configuration stays in force: {}",
                    error.line()
                )
            });
            self.outdated.set(Part::File, warning);
            drop(caller.map(|caller| caller.send(outcome)));
        }
    }

    /// Makes the file and the cluster's settings of tenants the configuration in force. True if `[kv]` changes.
    pub(super) fn publish(&self) -> bool {
        let Requests { config: live, local, tenants, .. } = &*self.requests;
        let mut config = Config::clone(&self.file);
        self.outdated.set(Part::Tenants, tenants.overlay(&mut config));
        local.context.shares.store(config.placement.shares.clone().into());
        live.swap(config.into()).kv != live.load().kv
    }

    async fn reload(&mut self) -> Result<Reloaded, CliError> {
        let Requests { config: live, local, python, transfer, dispatcher, events, .. } =
            &*self.requests.clone();
        let (args, running) = (self.args.clone(), self.file.clone());
        let read = move || {
            let mut config = Config::load(&args)?;
            let changes = config.follow(&running);
            // What is safe with a new address may be unsafe with the one that stays until a restart.
            config.check().map_err(|error| {
                let keys = changes.need_restart.join(", ");
                let message =
                    format!("{}, because a change of {keys} needs a restart", error.message());
                CliError::usage(message, "restart the node")
            })?;
            check_files(&config, &running.engine.0).map(|()| (Arc::new(config), changes))
        };
        let (config, Changes { applied, need_restart }) =
            tokio::task::spawn_blocking(read).await.map_err(CliError::bug)??;
        let (placement, filter) = (&config.placement, logging::configured_filter(&config.log)?);
        let policy = Spec::parse(&placement.policy)?.built_in;
        if applied
            .iter()
            .any(|key| *key == "placement.policy" || key.starts_with("placement.python"))
        {
            python.store(placement.start_python(&config.node.data_dir).await?);
        }

        self.file = config.clone();
        self.publish();
        let _ = self.log_filter.reload(filter);
        local.context.policy.store(policy.into());
        local.context.loads.set_params(placement.params());
        dispatcher.to_gossip(GossipCall::Intervals(config.gossip.clone()));
        transfer.set_throttle(config.transfer.throttle_bytes_s());
        self.audit.keep_for(config.audit.keep());
        let (reply, refreshed) = oneshot::channel();
        let _ = self.frontend.cast(FrontendMessage::Refresh(Some(reply)));
        let _ = refreshed.await;
        let [starting, stopping] = self.manager.apply();
        self.manager.balance().await;
        self.manager.reporter.report().await;

        let warning =
            format!("restart the node to apply the change of {}", need_restart.join(", "));
        self.outdated.set(Part::Restart, (!need_restart.is_empty()).then_some(warning));
        events.publish(Event::Reloaded {
            changed: applied.clone(),
            max_age_s: live.load().max_ages(),
        });
        let [applied, need_restart] =
            [applied, need_restart].map(|keys| keys.into_iter().map(String::from).collect());
        Ok(Reloaded { applied, need_restart, starting, stopping })
    }
}
