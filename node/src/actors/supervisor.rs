//! The supervisor of all actors. Their state cannot be rebuilt while the node runs, so it stops the node when one
//! of them fails; the cluster takes over its requests.

use crate::jobs::Jobs;
use common::CliError;
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

struct SupervisorActor;

impl Actor for SupervisorActor {
    type Msg = ();
    type State = Jobs;
    type Arguments = Jobs;

    async fn pre_start(&self, _: ActorRef<()>, jobs: Jobs) -> Result<Jobs, ActorProcessingErr> {
        Ok(jobs)
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        event: SupervisionEvent,
        jobs: &mut Jobs,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(actor, _) = event {
            jobs.panicked(&actor.get_name().unwrap_or_default());
        }
        Ok(())
    }
}

pub(crate) struct Supervisor(ActorRef<()>);

impl Supervisor {
    pub(crate) async fn start(jobs: Jobs) -> Result<Self, CliError> {
        Ok(Self(Actor::spawn(None, SupervisorActor, jobs).await.map_err(CliError::bug)?.0))
    }

    pub(crate) async fn spawn<A: Actor>(
        &self,
        name: &str,
        actor: A,
        arguments: A::Arguments,
    ) -> Result<ActorRef<A::Msg>, CliError> {
        let spawned = Actor::spawn_linked(Some(name.into()), actor, arguments, self.0.get_cell());
        Ok(spawned.await.map_err(CliError::bug)?.0)
    }

    /// Stops all actors, and waits until they have closed their files.
    pub(crate) async fn stop(self) {
        self.0.stop_children_and_wait(None, None).await;
        let _ = self.0.stop_and_wait(None, None).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fragile;

    impl Actor for Fragile {
        type Msg = ();
        type State = ();
        type Arguments = ();

        async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
            Ok(())
        }

        async fn handle(
            &self,
            _: ActorRef<()>,
            (): (),
            (): &mut (),
        ) -> Result<(), ActorProcessingErr> {
            panic!("as planned")
        }
    }

    #[tokio::test]
    async fn an_actor_that_panics_stops_the_node_and_is_named() {
        let jobs = Jobs::default();
        let supervisor = Supervisor::start(jobs.clone()).await.unwrap();
        let healthy = supervisor.spawn("healthy actor", Fragile, ()).await.unwrap();
        supervisor.spawn("fragile actor", Fragile, ()).await.unwrap().cast(()).unwrap();
        jobs.stop().cancelled().await;
        assert_eq!(
            jobs.outcome().unwrap_err().message(),
            "the fragile actor of this node panicked"
        );
        supervisor.stop().await;
        assert_eq!(healthy.get_status(), ractor::ActorStatus::Stopped);
        jobs.outcome().unwrap();
    }
}
