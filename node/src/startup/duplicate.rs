//! Two processes on copies of one data folder. The later one stops and marks its folder, so that a
//! supervisor's restarts do not bring it back.

use crate::fault::Fault;
use crate::files::read_text;
use crate::node::Node;
use protocol::event::Contact;
use protocol::id::Incarnation;
use std::path::Path;

const MARKER: &str = "duplicate";

fn fault(marker: &Path, address: &str) -> Fault {
    Fault::new(
        format!("another running process has this node's identity (it was found at {address})"),
        format!(
            "one data folder is a copy of the other: run `dynamo-node join` with --new-identity and \
             a token here, or delete {} if the other process is gone for good",
            marker.display()
        ),
    )
}

/// Refuses a marked folder. A new identity removes the mark.
pub(super) fn check(dir: &Path, new_identity: bool) -> Result<(), Fault> {
    let marker = dir.join(MARKER);
    match read_text(&marker) {
        Ok(_) if new_identity => std::fs::remove_file(&marker)
            .map_err(|error| Fault::new(error, format!("delete {}", marker.display()))),
        Ok(address) => Err(fault(&marker, address.trim())),
        Err(_) => Ok(()),
    }
}

/// Acts on a second process with this node's identity.
pub(super) fn found(node: &Node, theirs: Incarnation, contact: &Contact) {
    let address = contact.cluster.join(", ");
    if node.incarnation.started_before(theirs) {
        return tracing::warn!(%address, "a copy of this node's data folder was started; it will stop");
    }
    let marker = node.config.node.data_dir.join(MARKER);
    // At the own address it may be the last run of this folder, whose heartbeats were delayed.
    if contact.cluster != node.contact().cluster
        && let Err(error) = std::fs::write(&marker, &address)
    {
        tracing::warn!(%error, "the data folder could not be marked as a copy");
    }
    node.fail(fault(&marker, &address));
}
