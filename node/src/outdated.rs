//! Where the running node differs from its files. `status` and `/metrics` show it.

use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Clone, Copy)]
pub(crate) enum Part {
    /// The last reload failed.
    File,
    /// Some keys need a restart.
    Restart,
    Keys,
    Certificate,
    /// The cluster's settings of tenants do not fit with the file's.
    Tenants,
}

/// The names of [`Part`], in order.
const NAMES: [&str; 5] = ["file", "restart", "keys", "certificate", "tenants"];

#[derive(Clone, Default)]
pub(crate) struct Outdated(Arc<Mutex<[Option<String>; NAMES.len()]>>);

impl Outdated {
    /// Sets or clears a part's warning. A new one is logged.
    pub(crate) fn set(&self, part: Part, warning: Option<String>) {
        let before = std::mem::replace(&mut self.0.lock()[part as usize], warning.clone());
        match warning.filter(|warning| before.as_ref() != Some(warning)) {
            Some(warning) if matches!(part, Part::Restart) => tracing::warn!("{warning}"),
            Some(warning) => tracing::error!("{warning}"),
            None => {}
        }
    }

    /// Each part's name and warning.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'static str, Option<String>)> + use<> {
        NAMES.into_iter().zip(self.0.lock().clone())
    }
}
