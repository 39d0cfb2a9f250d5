//! The frontend: owns the HTTP listeners, the API keys and the drain. Each request runs in its own task.

use crate::actors::messages::FrontendMessage;
use crate::clock::Clock;
use crate::cluster::heartbeat::Reporter;
use crate::drain::DrainState;
use crate::events::Events;
use crate::http::{Listeners, Served};
use crate::jobs::Jobs;
use crate::outdated::Outdated;
use protocol::time::Span;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use wiring::drain::{Drain, Out};

/// Polling interval for the files of the API keys and the certificate.
const REFRESH_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct Frontend;

pub(crate) struct State {
    /// Until they are served.
    listeners: Option<Listeners>,
    served: Option<Served>,
    outdated: Outdated,
    drain: Arc<DrainState>,
    /// Set once the node is stopping.
    leaving: Option<Drain>,
    timer: Option<AbortHandle>,
    reporter: Arc<Reporter>,
    events: Events,
    jobs: Jobs,
    clock: Clock,
}

impl State {
    pub(crate) fn new(
        listeners: Listeners,
        outdated: Outdated,
        reporter: Arc<Reporter>,
        events: Events,
        jobs: Jobs,
        clock: Clock,
    ) -> Self {
        let (listeners, drain) = (Some(listeners), reporter.drain.clone());
        let (served, leaving, timer) = Default::default();
        Self { listeners, served, outdated, drain, leaving, timer, reporter, events, jobs, clock }
    }

    async fn set_draining(&self, on: bool) {
        if self.drain.set(on) {
            tracing::info!("{}", if on { "draining" } else { "the drain is cancelled" });
            self.reporter.report().await;
        }
    }

    fn perform(&self, effect: Out) {
        match effect {
            Out::CloseListener => self.drain.close_listener.cancel(),
            Out::CloseIdle => self.drain.close_idle.cancel(),
            Out::Unfinished(left) => tracing::warn!(
                "stopping with {left} unfinished requests; next time run `dynamo-node drain` \
                 first, or raise node.drain_s"
            ),
            Out::Send(input) => self.reporter.dispatcher.send(*input),
            Out::NotHandedOver => {
                tracing::warn!("not all replicated records were handed over in time");
            }
            Out::Stop => self.jobs.stop().cancel(),
        }
    }
}

impl Actor for Frontend {
    type Msg = FrontendMessage;
    type State = State;
    type Arguments = State;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        state: State,
    ) -> Result<State, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle(
        &self,
        me: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let (config, mut out) = (state.reporter.config.load_full(), Vec::new());
        match message {
            FrontendMessage::Serve(routes) => {
                if let Some(listeners) = state.listeners.take() {
                    state.served = Some(listeners.serve(
                        routes,
                        config.http.clone(),
                        &state.drain,
                        &state.jobs,
                    ));
                    me.send_interval(REFRESH_EVERY, || FrontendMessage::Refresh(None));
                }
            }
            FrontendMessage::Refresh(reply) => {
                if let Some(served) = &mut state.served {
                    served.refresh(&config.http, &state.outdated, &state.events);
                }
                let _ = reply.map(|reply| reply.send(()));
            }
            FrontendMessage::SetDraining(on, reply) => {
                let possible = on || state.leaving.is_none();
                if possible {
                    state.set_draining(on).await;
                }
                let _ = reply.send(possible);
            }
            FrontendMessage::Leave { for_good } => {
                state.set_draining(true).await;
                let within = Span::secs(config.node.drain_s.into());
                let drain = state.leaving.get_or_insert(Drain::new(state.clock.now(), within));
                if for_good {
                    drain.withdraw();
                }
            }
            FrontendMessage::Hurry => state.leaving.iter_mut().for_each(Drain::hurry),
            FrontendMessage::HandedOver => {
                state
                    .leaving
                    .iter_mut()
                    .for_each(|drain| drain.handed_over(state.clock.now(), &mut out));
            }
            FrontendMessage::Tick => {}
        }
        if let Some(drain) = state.leaving.as_mut().filter(|_| !state.jobs.stop().is_cancelled()) {
            drain.tick(
                state.clock.now(),
                state.drain.work(state.reporter.engines.attempts()),
                &mut out,
            );
            let timer =
                me.send_after(state.clock.until(drain.deadline()), || FrontendMessage::Tick);
            state.timer.replace(timer.abort_handle()).inspect(AbortHandle::abort);
        }
        out.into_iter().for_each(|effect| state.perform(effect));
        Ok(())
    }
}
