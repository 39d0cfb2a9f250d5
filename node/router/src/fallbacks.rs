//! Nodes that a prompt goes to only if there is no other.

use crate::{Loads, Placement};
use protocol::constraint::Constraint;
use protocol::id::NodeId;
use protocol::prompt::{Prompt, Refusal};
use protocol::wire::handshake::{VERSION, VERSION_6, VERSION_MIN};

/// Calls `place` with the nodes to leave out, which always include `avoid`, until it succeeds.
///
/// The `fallbacks` come after all others. The last resort is a node too old for the prompt's controls,
/// which are then removed. An adapter, a constraint or an image is never removed: that would be another answer.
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
    let oldest = prompt.constraint.as_ref().map_or(VERSION_MIN, Constraint::version);
    let oldest = if prompt.controls.lora.is_some() { oldest.max(VERSION_6) } else { oldest };
    let oldest = if prompt.controls.options.are_essential() { VERSION } else { oldest };
    let mut version = prompt.controls.version().max(oldest);
    loop {
        let older = if version > VERSION_MIN { loads.older_than(version) } else { Vec::new() };
        match without(&[avoid, &older].concat()) {
            Err(_) if version > oldest => version -= 1,
            Err(_) if version > VERSION_6 && without(avoid).is_ok() => {
                let why = "the nodes that serve this model run an older release, which enforces only \
                           JSON and takes no images; upgrade them";
                return Err(Refusal::Unsupported(why.into()));
            }
            placed => return placed.inspect(|_| prompt.controls.reduce_to(version)),
        }
    }
}
