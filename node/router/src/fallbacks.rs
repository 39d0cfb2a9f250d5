//! Nodes that a prompt goes to only if there is no other.

use crate::Loads;
use protocol::controls::Controls;
use protocol::id::NodeId;
use protocol::plan::Placed;
use protocol::prompt::{Prompt, Refusal};
use protocol::wire::handshake::VERSION_MIN;

/// Calls `place` with the nodes to leave out, which always include `avoid`, until it succeeds.
///
/// The first fallback is the node that `bounced` the prompt. The last is a node too old for the
/// prompt's controls, which are then removed. A LoRA adapter is never removed: that would be another
/// model's answer.
pub fn place_with_fallbacks(
    loads: &Loads,
    prompt: &mut Prompt,
    avoid: &[NodeId],
    bounced: Option<NodeId>,
    place: impl Fn(&Prompt, &[NodeId]) -> Result<Placed, Refusal>,
) -> Result<Placed, Refusal> {
    let without = |avoid: &[NodeId]| match bounced {
        Some(busy) => place(prompt, &[avoid, &[busy]].concat()).or_else(|_| place(prompt, avoid)),
        None => place(prompt, avoid),
    };
    let needed = prompt.controls.version();
    if needed <= VERSION_MIN {
        return without(avoid);
    }
    let nodes = loads.nodes();
    let older = nodes.iter().filter(|(_, node)| node.view.version.is_some_and(|v| v < needed));
    let unfit: Vec<NodeId> = older.map(|(id, _)| id).chain(avoid).copied().collect();
    match without(&unfit) {
        Err(_) if prompt.controls.lora.is_none() => {
            without(avoid).inspect(|_| prompt.controls = Controls::default())
        }
        placed => placed,
    }
}
