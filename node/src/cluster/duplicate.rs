//! Two processes on copies of one data folder. The later one stops and marks its folder, so that a
//! supervisor's restarts do not bring it back.

use crate::cluster::members::Members;
use crate::data_dir::{MARKER, duplicate_error};
use crate::jobs::Jobs;
use common::CliError;
use protocol::event::Contact;
use protocol::id::Incarnation;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Duplicates {
    pub(crate) members: Arc<Members>,
    pub(crate) data_dir: PathBuf,
    pub(crate) jobs: Jobs,
}

impl Duplicates {
    /// Acts on heartbeats of a second process with this node's identity.
    pub(crate) fn heard(&self, theirs: Incarnation, contact: &Contact) {
        // From the own address they may be delayed ones of this folder's last run, so no mark is left.
        if contact.cluster == self.members.contact.cluster
            && theirs.started_before(self.members.incarnation)
        {
            return self.jobs.fail(CliError::new(
                "another running process has this node's identity and address",
                "if this data folder is a copy, join with --new-identity and another --advertise",
            ));
        }
        self.found(theirs, &contact.cluster.join(", "));
    }

    /// Acts on a running process with this node's identity, which may be this one.
    pub(crate) fn found(&self, theirs: Incarnation, address: &str) {
        if self.members.incarnation.started_before(theirs) {
            tracing::warn!(%address, "a copy of this node's data folder was started; it will stop");
        } else if theirs != self.members.incarnation {
            let marker = self.data_dir.join(MARKER);
            if let Err(error) = std::fs::write(&marker, address) {
                tracing::warn!(%error, "the data folder could not be marked as a copy");
            }
            self.jobs.fail(duplicate_error(&marker, address));
        }
    }
}
