//! What works in the bucket, and what an operator is told of the rest.

use std::time::Duration;

/// The pause before a bucket that has failed is checked again. It doubles up to 32 times this.
const REST: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Health {
    /// Why reading or writing has failed. Nothing is searched or written until a check succeeds.
    failure: Option<String>,
    /// Failures since a block was last written.
    strikes: u32,
    /// Why objects cannot be listed or deleted. Blocks are still read and written.
    sweep_failure: Option<String>,
    /// The store keeps what is deleted or overwritten.
    pub(crate) versioned: bool,
}

/// Returns whether there was no reason before.
fn note(place: &mut Option<String>, why: Option<&str>) -> bool {
    let printable = |why: &str| why.chars().filter(|c| !c.is_control()).take(400).collect();
    std::mem::replace(place, why.map(printable)).is_none()
}

impl Health {
    pub(crate) fn failed(&mut self, why: &str) {
        if note(&mut self.failure, Some(why)) {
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
        if self.failure.take().is_some() {
            tracing::info!("the bucket works again");
        }
    }

    pub(crate) fn written(&mut self) {
        self.strikes = 0;
    }

    pub(crate) fn swept(&mut self, failure: Option<&str>) {
        if note(&mut self.sweep_failure, failure) {
            self.sweep_failure().inspect(|text| tracing::warn!("{text}"));
        }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let why = self.failure.as_ref()?;
        Some(format!(
            "the bucket fails, and the node goes on without it; check [bucket] and its credentials: {why}"
        ))
    }

    fn sweep_failure(&self) -> Option<String> {
        let why = self.sweep_failure.as_ref()?;
        Some(format!(
            "old and purged objects stay in the bucket: {why}; allow listing, reading and deleting, or set \
             disable_bulk_delete = \"true\" in bucket.options for a store that deletes only one by one"
        ))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let versions = "the bucket keeps versions of old and purged objects; turn its versioning off, or let a \
                        lifecycle rule remove them";
        // A bucket that fails altogether fails its sweeps too.
        let failure = self.failure().or_else(|| self.sweep_failure());
        failure.into_iter().chain(self.versioned.then(|| versions.into())).collect()
    }
}
