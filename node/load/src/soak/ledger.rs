//! What the soak's clients did and saw, and its comparison with the cluster's usage report.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The columns of the usage report that are compared.
const COLUMNS: [&str; 4] = ["requests", "prompt_tokens", "cached_tokens", "generated_tokens"];
/// Failures that are shown.
const SHOWN: usize = 5;

/// A figure for each of [`COLUMNS`].
pub(super) type Counts = [u64; 4];

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Requests so far, with the cancelled ones.
    pub(super) requests: u64,
    pub(super) repeated: u64,
    pub(super) actions: BTreeMap<&'static str, u64>,
    /// The least and the most that the cluster may count, by the id of the key. They differ only
    /// for cancelled requests, of which a client does not see the end.
    expected: BTreeMap<String, [Counts; 2]>,
    failed: usize,
    first_failures: Vec<String>,
}

fn add(sum: &mut Counts, more: Counts) {
    *sum = std::array::from_fn(|at| sum[at].saturating_add(more[at]));
}

impl Ledger {
    pub(super) fn did(&mut self, action: &'static str) {
        *self.actions.entry(action).or_default() += 1;
    }

    pub(super) fn request(&mut self, action: &'static str, key: &str, least: Counts, most: Counts) {
        self.did(action);
        self.requests += 1;
        let [low, high] = self.expected.entry(key.to_owned()).or_default();
        add(low, least);
        add(high, most);
    }

    pub(super) fn failed(&mut self, why: String) {
        self.failed += 1;
        if self.failed <= SHOWN {
            self.first_failures.push(why);
        }
    }

    /// A line about the sessions that failed, if any did.
    pub(super) fn failures(&self) -> Option<String> {
        let first = self.first_failures.join("\n    ");
        (self.failed > 0).then(|| format!("{} sessions failed, first:\n    {first}", self.failed))
    }

    /// The requests in an answer of `/admin/v1/usage`, and a line for each figure that differs.
    pub(super) fn compare(&self, report: &Value) -> (u64, Vec<String>) {
        let mut counted = BTreeMap::<&str, Counts>::new();
        // A run that passes midnight has two rows for a key.
        for row in report["usage"].as_array().into_iter().flatten() {
            let sum = counted.entry(row["key"].as_str().unwrap_or_default()).or_default();
            add(sum, COLUMNS.map(|column| row[column].as_u64().unwrap_or_default()));
        }
        let keys: BTreeSet<&str> =
            self.expected.keys().map(String::as_str).chain(counted.keys().copied()).collect();
        let mut differences = Vec::new();
        for key in keys {
            let [least, most] = self.expected.get(key).copied().unwrap_or_default();
            let counts = counted.get(key).copied().unwrap_or_default();
            for (at, column) in COLUMNS.iter().enumerate() {
                let (count, least, most) = (counts[at], least[at], most[at]);
                if !(least..=most).contains(&count) {
                    let up_to = if least == most { String::new() } else { format!(" to {most}") };
                    differences.push(format!(
                        "usage of key {key} has {count} {column}, but clients saw {least}{up_to}"
                    ));
                }
            }
        }
        (counted.values().map(|counts| counts[0]).sum(), differences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn compare(rows: &[(&str, Counts)]) -> Vec<String> {
        let mut ledger = Ledger::default();
        ledger.request("chat", "a", [1, 100, 0, 4], [1, 100, 0, 4]);
        ledger.request("chat", "a", [1, 200, 96, 4], [1, 200, 96, 4]);
        ledger.request("cancels", "b", [1, 50, 0, 1], [1, 50, 50, 512]);
        let row = |(key, [requests, prompt, cached, generated]): &(&str, Counts)| {
            json!({ "key": key, "requests": requests, "prompt_tokens": prompt,
                    "cached_tokens": cached, "generated_tokens": generated })
        };
        ledger.compare(&json!({ "usage": rows.iter().map(row).collect::<Vec<_>>() })).1
    }

    #[test]
    fn days_are_summed_and_a_cancelled_request_has_a_range() {
        let rows = [("a", [1, 100, 0, 4]), ("b", [1, 50, 16, 9]), ("a", [1, 200, 96, 4])];
        assert_eq!(compare(&rows), [""; 0]);
    }

    #[test]
    fn every_difference_is_named() {
        assert_eq!(
            compare(&[("a", [2, 300, 96, 9]), ("b", [1, 50, 0, 0]), ("c", [1, 0, 0, 0])]),
            [
                "usage of key a has 9 generated_tokens, but clients saw 8",
                "usage of key b has 0 generated_tokens, but clients saw 1 to 512",
                "usage of key c has 1 requests, but clients saw 0",
            ]
        );
        assert_eq!(compare(&[("b", [1, 50, 0, 1])]).len(), COLUMNS.len(), "a key has no row");
    }

    #[test]
    fn all_failures_count_and_the_first_are_shown() {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.failures(), None);
        (0..9).for_each(|number| ledger.failed(format!("call {number}")));
        let text = ledger.failures().unwrap();
        assert!(text.starts_with("9 sessions failed") && text.ends_with("call 4"), "{text}");
    }
}
