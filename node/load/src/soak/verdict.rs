//! Whether a soak has passed: a pure function of its samples.
//!
//! The first half of a run is left to the bounded tables and caches, which fill in it. A figure has
//! grown if its median in the last quarter is too far above that in the third. Medians keep a kill
//! or a busy machine in a few periods from deciding.

use std::fmt;
use std::time::Duration;

/// Fewest periods and requests by which growth is judged. With fewer, the node's caches of a fixed
/// size are still filling in the second half.
const PERIODS_LEAST: usize = 20;
const REQUESTS_LEAST: u64 = 500_000;

const MIB: f64 = (1 << 20) as f64;

/// The entry nodes together, at the end of a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// Requests since the start.
    pub requests: u64,
    /// Resident memory.
    pub rss_bytes: u64,
    /// Open files, sockets among them.
    pub open_files: u64,
    /// Threads.
    pub threads: u64,
    /// Their CPU time in the period, divided by its requests.
    pub cpu_per_request: Duration,
}

/// A figure of a sample, and how far it may rise.
struct Figure {
    name: &'static str,
    unit: &'static str,
    of: fn(&Sample) -> f64,
    allowed: fn(f64) -> f64,
}

const FIGURES: [Figure; 4] = [
    Figure {
        name: "RSS",
        unit: " MiB",
        of: |it| it.rss_bytes as f64 / MIB,
        allowed: |it| it * 0.02,
    },
    Figure { name: "open files", unit: "", of: |it| it.open_files as f64, allowed: |_| 8.0 },
    Figure { name: "threads", unit: "", of: |it| it.threads as f64, allowed: |_| 4.0 },
    Figure {
        name: "CPU per request",
        unit: " µs",
        of: |it| it.cpu_per_request.as_secs_f64() * 1e6,
        allowed: |it| it * 0.15,
    },
];

impl Figure {
    fn median(&self, samples: &[Sample]) -> f64 {
        let mut values: Vec<f64> = samples.iter().map(self.of).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    }

    fn growth(&self, samples: &[Sample]) -> Option<String> {
        let half = &samples[samples.len() / 2..];
        let (third, last) = half.split_at(half.len() / 2);
        let (from, to, Self { name, unit, .. }) = (self.median(third), self.median(last), self);
        (to - from > (self.allowed)(from)).then(|| {
            format!("{name} grew from {from:.0} to {to:.0}{unit} between the last two quarters")
        })
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "requests {:>7}", self.requests)?;
        FIGURES
            .iter()
            .try_for_each(|it| write!(out, "  {} {:.0}{}", it.name, (it.of)(self), it.unit))
    }
}

/// The result of a soak.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing grew, failed or differed.
    Pass,
    /// What grew, failed or differed.
    Fail(Vec<String>),
    /// Nothing failed or differed, but the run was too short to judge growth.
    TooShort,
}

impl Verdict {
    /// Judges a run in which these `faults` were found, apart from growth.
    pub(super) fn of(samples: &[Sample], mut faults: Vec<String>) -> Self {
        let is_long = samples.len() >= PERIODS_LEAST
            && samples.last().is_some_and(|it| it.requests >= REQUESTS_LEAST);
        if is_long {
            faults.extend(FIGURES.iter().filter_map(|figure| figure.growth(samples)));
        }
        match (faults.is_empty(), is_long) {
            (false, _) => Self::Fail(faults),
            (true, true) => Self::Pass,
            (true, false) => Self::TooShort,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass => write!(out, "PASS: nothing grew, and usage is what the clients saw"),
            Self::Fail(faults) => write!(out, "FAIL:\n  {}", faults.join("\n  ")),
            Self::TooShort => write!(
                out,
                "TOO SHORT to judge growth, which takes {PERIODS_LEAST} minutes and \
                 {REQUESTS_LEAST} requests. Usage is what the clients saw"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A level run of so many minutes at 150 requests a second, as `change` leaves each minute.
    fn run(minutes: u64, change: impl Fn(u64, &mut Sample)) -> Vec<Sample> {
        let sample = |minute| {
            let mut sample = Sample {
                requests: minute * 9000,
                rss_bytes: 800 << 20,
                open_files: 120,
                threads: 50,
                cpu_per_request: Duration::from_micros(1000),
            };
            change(minute, &mut sample);
            sample
        };
        (1..=minutes).map(sample).collect()
    }

    fn hour(change: impl Fn(u64, &mut Sample)) -> Verdict {
        Verdict::of(&run(60, change), Vec::new())
    }

    #[test]
    fn figures_that_level_off_or_fall_pass() {
        assert_eq!(hour(|_, _| {}), Verdict::Pass);
        assert_eq!(hour(|minute, it| it.rss_bytes = (minute.min(30) * 25) << 20), Verdict::Pass);
        assert_eq!(hour(|minute, it| it.open_files -= minute), Verdict::Pass);
    }

    #[test]
    fn each_figure_that_grows_is_named_alone() {
        let grew =
            |what: &str| Verdict::Fail(vec![format!("{what} between the last two quarters")]);
        let memory = hour(|_, it| it.rss_bytes += it.requests * 200);
        assert_eq!(memory, grew("RSS grew from 865 to 891 MiB"));
        let files = hour(|minute, it| it.open_files += minute);
        assert_eq!(files, grew("open files grew from 158 to 173"));
        assert_eq!(hour(|minute, it| it.threads += minute), grew("threads grew from 88 to 103"));
        let cpu = hour(|minute, it| it.cpu_per_request += Duration::from_micros(minute * 20));
        assert_eq!(cpu, grew("CPU per request grew from 1760 to 2060 µs"));
    }

    #[test]
    fn noise_neither_fails_a_run_nor_hides_growth() {
        let noise = |minute: u64, it: &mut Sample| {
            it.rss_bytes += (minute * 7 % 5 * 10) << 20;
            it.open_files += minute * 5 % 13;
            if minute > 56 {
                (it.threads, it.cpu_per_request) = (200, it.cpu_per_request * 3);
            }
        };
        assert_eq!(hour(noise), Verdict::Pass);
        let leak = hour(|minute, it| {
            noise(minute, it);
            it.rss_bytes += (minute * 2) << 20;
        });
        assert!(leak.to_string().starts_with("FAIL:\n  RSS grew"), "{leak}");
    }

    #[test]
    fn a_short_run_cannot_pass_but_can_fail() {
        let few_periods = run(19, |_, it| it.requests *= 10);
        for samples in [Vec::new(), run(55, |_, _| {}), few_periods] {
            assert_eq!(Verdict::of(&samples, Vec::new()), Verdict::TooShort);
        }
        for minutes in [1, 60] {
            let verdict = Verdict::of(&run(minutes, |_, _| {}), vec!["usage".into()]);
            assert_eq!(verdict, Verdict::Fail(vec!["usage".into()]));
        }
    }
}
