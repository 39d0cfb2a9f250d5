//! For tests: an actor that stands in for another and hands over its messages.

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::mpsc;

struct Recorder<M>(mpsc::UnboundedSender<M>);

impl<M: Send + 'static> Actor for Recorder<M> {
    type Msg = M;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<M>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<M>,
        message: M,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let _unread = self.0.send(message);
        Ok(())
    }
}

pub(crate) async fn recorder<M: Send + 'static>() -> (ActorRef<M>, mpsc::UnboundedReceiver<M>) {
    let (sender, messages) = mpsc::unbounded_channel();
    (Actor::spawn(None, Recorder(sender), ()).await.unwrap().0, messages)
}
