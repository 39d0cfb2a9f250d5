//! `[placement]`

use common::CliError;
use policy::{Policy, Spec};
use protocol::plan::Needs;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The rest of each engine is for all tenants, so that none starves.
const SHARES_MAX: u32 = 90;

#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct PlacementConfig {
    pub(crate) policy: String,
    /// The interpreter of a Python policy.
    pub(crate) python: String,
    /// How long a request waits for it.
    pub(crate) python_timeout_ms: u64,
    /// Take this bandwidth between nodes instead of the measured one; 0 measures.
    pub(crate) assume_bandwidth_mb_s: f64,
    /// Take this prefill rate instead of the measured one; 0 measures.
    pub(crate) assume_prefill_tokens_s: f64,
    /// SLO classes by name.
    pub(crate) classes: BTreeMap<String, Needs>,
    /// Percent of each engine that a tenant is guaranteed.
    pub(crate) shares: BTreeMap<String, u8>,
}

impl Default for PlacementConfig {
    fn default() -> Self {
        Self {
            policy: "kv".into(),
            python: "python3".into(),
            python_timeout_ms: 20,
            assume_bandwidth_mb_s: 0.0,
            assume_prefill_tokens_s: 0.0,
            classes: BTreeMap::new(),
            shares: BTreeMap::new(),
        }
    }
}

impl PlacementConfig {
    pub(crate) fn params(&self) -> router::Params {
        let given = |value: f64| (value > 0.0).then_some(value);
        router::Params {
            assume_bandwidth_bytes_s: given(self.assume_bandwidth_mb_s).map(|mb| mb * 1e6),
            assume_prefill_tokens_s: given(self.assume_prefill_tokens_s),
            ..router::Params::default()
        }
    }

    /// Starts the policy, if it is written in Python.
    pub(crate) async fn start_python(
        &self,
        data_dir: &Path,
    ) -> Result<Option<Arc<Policy>>, CliError> {
        let within = Duration::from_millis(self.python_timeout_ms);
        Ok(Policy::start(&self.policy, &self.python, within, data_dir).await?.map(Arc::new))
    }

    pub(super) fn check(&self) -> Result<(), CliError> {
        Spec::parse(&self.policy)?;
        for (name, class) in &self.classes {
            class.check().map_err(|why| {
                CliError::usage(
                    format!("placement.classes.{name}: {why}"),
                    "`dynamo-node config` describes its keys",
                )
            })?;
        }
        let sum: u32 = self.shares.values().map(|percent| u32::from(*percent)).sum();
        if sum > SHARES_MAX {
            let message = format!("placement.shares add up to {sum} percent");
            return Err(CliError::usage(
                message,
                format!("guarantee at most {SHARES_MAX} percent together"),
            ));
        }
        if !(1..=10_000).contains(&self.python_timeout_ms) {
            let message = "placement.python_timeout_ms must be from 1 to 10000";
            return Err(CliError::usage(message, "leave the key out to use its default"));
        }
        Ok(())
    }

    /// A request's own needs with those of its class. One that names none has the class `default`, if
    /// that exists.
    pub(crate) fn needs(&self, class: Option<&str>, own: Needs) -> Result<Needs, String> {
        match (self.classes.get(class.unwrap_or("default")), class) {
            (Some(class), _) => Ok(own.with(class)),
            (None, None) => Ok(own),
            (None, Some(_)) => Err(format!(
                "nvext.router.class is none of this node's placement.classes: {:?}",
                self.classes.keys()
            )),
        }
    }
}
