//! What works in the bucket, and what an operator is told of the rest.

use crate::fault::remedy;
use std::time::Duration;

/// The pause before a bucket that has failed is checked again. It doubles up to 32 times this.
const REST: Duration = Duration::from_millis(250);

const VERSIONED: &str = "the bucket keeps versions of old and purged objects; turn its versioning off, or let a \
                         lifecycle rule remove them";

/// What has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

#[derive(Default)]
pub(crate) struct Health {
    /// Why reading or writing has failed. Nothing is written until a check succeeds.
    failure: Option<String>,
    /// Nothing is searched either. A bucket that is only full or read-only is still read.
    pub(crate) is_unreadable: bool,
    /// Failures since a block was last written.
    strikes: u32,
    /// Why objects cannot be listed or deleted. Blocks are still read and written.
    sweep_failure: Option<String>,
    /// The store keeps what is deleted or overwritten.
    versioned: bool,
}

impl Health {
    pub(crate) fn failed(&mut self, access: Access, why: String) {
        self.is_unreadable |= access == Access::Read;
        if self.failure.replace(why).is_none() {
            self.failure().inspect(|text| tracing::warn!("{text}"));
        }
    }

    /// The pause before the next check, while it fails.
    pub(crate) fn rest(&mut self) -> Option<Duration> {
        self.failure.as_ref()?;
        self.strikes = (self.strikes + 1).min(6);
        Some(REST * (1 << (self.strikes - 1)))
    }

    pub(crate) fn checked(&mut self) {
        self.is_unreadable = false;
        if self.failure.take().is_some() {
            tracing::info!("the bucket works again");
        }
    }

    pub(crate) fn written(&mut self) {
        self.strikes = 0;
    }

    pub(crate) fn set_versioned(&mut self, versioned: bool) {
        if !std::mem::replace(&mut self.versioned, versioned) && versioned {
            tracing::warn!("{VERSIONED}");
        }
    }

    pub(crate) fn swept(&mut self, failure: Option<String>) {
        if std::mem::replace(&mut self.sweep_failure, failure).is_none() {
            self.sweep_failure().inspect(|text| tracing::warn!("{text}"));
        }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let why = self.failure.as_ref()?;
        let stopped = if self.is_unreadable { "read or written" } else { "written" };
        let remedy = remedy(why).unwrap_or("check [bucket] and its credentials");
        Some(format!("the bucket fails, so no blocks are {stopped}: {why}; {remedy}"))
    }

    fn sweep_failure(&self) -> Option<String> {
        let why = self.sweep_failure.as_ref()?;
        let remedy = remedy(why).unwrap_or(
            "if the store deletes only one by one, set disable_bulk_delete = \"true\" in bucket.options",
        );
        Some(format!("old and purged objects stay in the bucket: {why}; {remedy}"))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        // A bucket that fails altogether fails its sweeps too.
        let failure = self.failure().or_else(|| self.sweep_failure());
        failure.into_iter().chain(self.versioned.then(|| VERSIONED.into())).collect()
    }
}
