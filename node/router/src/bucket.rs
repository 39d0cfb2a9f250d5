//! Whether reading blocks from object storage is quicker than computing them.

use protocol::time::Span;

/// Round trips until the first block is read: the search takes about three.
const ROUND_TRIPS: f64 = 4.0;
/// Each time that the bucket loses, its figures shrink by this factor, so that it is measured again.
const DECAY: f64 = 0.95;

/// The measured speed of a bucket, in smoothed milliseconds; 0 until measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketPrice {
    latency_ms: f64,
    byte_ms: f64,
}

fn smooth(mean: &mut f64, value: f64) {
    *mean = if *mean > 0.0 { *mean * 0.7 + value * 0.3 } else { value };
}

impl BucketPrice {
    /// How long to search for blocks of so many `bytes` that take so long to `compute`; `None` if reading
    /// them would take longer.
    pub fn search_time(&mut self, bytes: u64, compute: Span) -> Option<Span> {
        if self.latency_ms * ROUND_TRIPS + self.byte_ms * bytes as f64 <= compute.as_ms() {
            return Some(Span(compute.0 / 2));
        }
        (self.latency_ms, self.byte_ms) = (self.latency_ms * DECAY, self.byte_ms * DECAY);
        None
    }

    /// A small read took so long.
    pub fn answered(&mut self, took: Span) {
        smooth(&mut self.latency_ms, took.as_ms());
    }

    /// A fetch of so many bytes took so long.
    pub fn fetched(&mut self, bytes: u64, took: Span) {
        smooth(&mut self.byte_ms, took.as_ms() / bytes.max(1) as f64);
    }

    /// The time of a small read.
    pub fn latency_ms(&self) -> f64 {
        self.latency_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_bucket_is_skipped_and_tried_again_later() {
        let (mut price, second) = (BucketPrice::default(), Span::secs(1));
        assert_eq!(price.search_time(1 << 30, second), Some(Span::millis(500)));
        price.answered(Span::millis(20));
        price.fetched(100 << 20, second);
        assert!(price.search_time(50 << 20, second).is_some());
        let skipped = (0..100).take_while(|_| price.search_time(200 << 20, second).is_none());
        assert_eq!(skipped.count(), 15);
    }
}
