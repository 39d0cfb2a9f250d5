//! Nodes that a prompt goes to only if there is no other.

use crate::{Loads, Placement};
use protocol::controls::Controls;
use protocol::id::NodeId;
use protocol::prompt::{Prompt, Refusal};
use protocol::wire::handshake::VERSION_MIN;

/// Calls `place` with the nodes to leave out, which always include `avoid`, until it succeeds.
///
/// The `fallbacks` come after all others. The last resort is a node too old for the prompt's controls,
/// which are then removed. A LoRA adapter is never removed: that would be another model's answer.
pub fn place_with_fallbacks(
    loads: &Loads,
    prompt: &mut Prompt,
    avoid: &[NodeId],
    fallbacks: &[NodeId],
    place: impl Fn(&Prompt, &[NodeId]) -> Result<Placement, Refusal>,
) -> Result<Placement, Refusal> {
    let without = |avoid: &[NodeId]| match fallbacks {
        [] => place(prompt, avoid),
        _ => place(prompt, &[avoid, fallbacks].concat()).or_else(|_| place(prompt, avoid)),
    };
    let needed = prompt.controls.version();
    if needed <= VERSION_MIN {
        return without(avoid);
    }
    match without(&[avoid, &loads.older_than(needed)].concat()) {
        Err(_) if prompt.controls.lora.is_none() => {
            without(avoid).inspect(|_| prompt.controls = Controls::default())
        }
        placed => placed,
    }
}
