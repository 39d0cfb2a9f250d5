//! Two processes on copies of one data folder. The later one stops and marks its folder, so that a
//! supervisor's restarts do not bring it back.

use crate::node::Node;
use common::CliError;
use common::files::read_text;
use protocol::event::Contact;
use protocol::id::Incarnation;
use std::path::Path;

const MARKER: &str = "duplicate";

fn fault(marker: &Path, address: &str) -> CliError {
    CliError::new(
        format!("another running process has this node's identity (it was found at {address})"),
        format!(
            "one data folder is a copy of the other: run `dynamo-node join` with --new-identity and \
             a token here, or delete {} if the other process is gone for good",
            marker.display()
        ),
    )
}

/// Refuses a marked folder. A new identity removes the mark.
pub(crate) fn check(dir: &Path, new_identity: bool) -> Result<(), CliError> {
    let marker = dir.join(MARKER);
    match read_text(&marker) {
        Ok(_) if new_identity => std::fs::remove_file(&marker)
            .map_err(|error| CliError::new(error, format!("delete {}", marker.display()))),
        Ok(address) => Err(fault(&marker, address.trim())),
        Err(_) => Ok(()),
    }
}

/// Acts on heartbeats of a second process with this node's identity.
pub(crate) fn heard(node: &Node, theirs: Incarnation, contact: &Contact) {
    // From the own address they may be delayed ones of this folder's last run, so no mark is left.
    if contact.cluster == node.contact().cluster && theirs.started_before(node.incarnation) {
        return node.fail(CliError::new(
            "another running process has this node's identity and address",
            "if this data folder is a copy, join with --new-identity and another --advertise",
        ));
    }
    found(node, theirs, &contact.cluster.join(", "));
}

/// Acts on a running process with this node's identity, which may be this one.
pub(crate) fn found(node: &Node, theirs: Incarnation, address: &str) {
    if node.incarnation.started_before(theirs) {
        tracing::warn!(%address, "a copy of this node's data folder was started; it will stop");
    } else if theirs != node.incarnation {
        let marker = node.config.node.data_dir.join(MARKER);
        if let Err(error) = std::fs::write(&marker, address) {
            tracing::warn!(%error, "the data folder could not be marked as a copy");
        }
        node.fail(fault(&marker, address));
    }
}
