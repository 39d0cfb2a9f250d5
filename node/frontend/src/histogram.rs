//! Times counted in fixed buckets, so that those of different nodes add up.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Upper bounds in seconds. Tokens come 5 to 100 ms apart, and a first one may take minutes.
const BOUNDS: [f64; 22] = [
    0.001, 0.002, 0.005, 0.01, 0.02, 0.035, 0.05, 0.075, 0.1, 0.2, 0.35, 0.5, 0.75, 1.0, 2.0, 3.5,
    5.0, 10.0, 20.0, 60.0, 180.0, 600.0,
];

/// A distribution of times.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug, Default)]
pub struct Histogram {
    counts: [u64; BOUNDS.len() + 1],
    /// Of all times, in seconds.
    pub sum: f64,
}

impl Histogram {
    /// Counts `times` equal parts of a time.
    pub fn observe(&mut self, total: Duration, times: u64) {
        let each = total.as_secs_f64() / times.max(1) as f64;
        self.counts[BOUNDS.partition_point(|bound| *bound < each)] += times;
        self.sum += total.as_secs_f64();
    }

    /// Adds another's counts.
    pub fn add(&mut self, other: &Self) {
        self.counts
            .iter_mut()
            .zip(other.counts)
            .for_each(|(own, more)| *own = own.saturating_add(more));
        self.sum += other.sum;
    }

    /// Of all times.
    pub fn count(&self) -> u64 {
        self.counts.into_iter().fold(0, u64::saturating_add)
    }

    /// Each bucket's upper bound and count. The last bound is infinite.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        BOUNDS.into_iter().chain([f64::INFINITY]).zip(self.counts)
    }

    /// In seconds, interpolated within its bucket as Prometheus does.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let (mut rank, mut low) = (share * self.count() as f64, 0.0);
        for (high, count) in self.buckets() {
            if count > 0 && rank <= count as f64 {
                return Some(if high.is_infinite() {
                    low
                } else {
                    low + (high - low) * rank / count as f64
                });
            }
            (rank, low) = (rank - count as f64, high);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_added_histograms_lie_in_the_buckets_of_the_true_ones() {
        let (mut quick, mut slow) = (Histogram::default(), Histogram::default());
        assert_eq!(quick.quantile(0.5), None);
        quick.observe(Duration::from_millis(30 * 80), 80);
        slow.observe(Duration::from_secs(4 * 19), 19);
        slow.observe(Duration::from_secs(1000), 1);
        quick.add(&slow);
        assert_eq!((quick.count(), quick.sum), (100, 1078.4));
        for (share, bucket) in [(0.5, 0.02..=0.035), (0.9, 3.5..=5.0), (1.0, 600.0..=600.0)] {
            assert!(bucket.contains(&quick.quantile(share).unwrap()), "{share}");
        }
    }
}
