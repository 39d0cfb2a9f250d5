//! `bench replay`: what clients saw under each policy and load, as figures.

mod html;
pub mod live;
pub mod simulated;
pub mod sweep;
#[cfg(test)]
mod tests;

use crate::client::{CachedTokens, Outcome};
use crate::report::{self, Percentiles, Recorder, Times, rounded, whole};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use protocol::time::Span;
use serde::Serialize;
use sim::Sample;
use std::collections::BTreeMap;
use std::time::Duration;

/// Student's t for a two-sided 95 % interval, from one degree of freedom on.
const STUDENT: [f64; 10] = [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23];

/// What a request must meet to count as good.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Slo {
    /// Longest TTFT.
    pub ttft_ms: f64,
    /// Longest mean ITL.
    pub itl_ms: f64,
}

/// As `bench replay --json` prints it.
#[derive(Debug, Serialize)]
pub struct Report {
    /// What was played, and where.
    pub title: String,
    /// The targets of [`Arm::slo_attainment`].
    pub slo: Slo,
    /// For each load, its policies.
    pub arms: Vec<Arm>,
}

/// One policy under one load, over all its seeds.
#[derive(Debug, Serialize)]
pub struct Arm {
    /// The figures that `bench agents` has too. Open loop has 0 sessions.
    #[serde(flatten)]
    pub figures: report::Arm,
    /// Requests that were answered in full.
    pub turns: u64,
    /// Half the width of the 95 % confidence interval of that sum; none for one run.
    pub turns_ci95: Option<f64>,
    /// From a request's start to its last token.
    pub turn_ms: Percentiles,
    /// Requests that `kv` placed because the Python policy failed.
    pub policy_fallbacks: u64,
    /// Tokens that were computed although a perfect cache would have held them.
    pub recomputed_tokens: u64,
    /// Share of the turns after a tool call that found 95 % of what a perfect cache would have held.
    pub tool_returns_cached: Option<f64>,
    /// Runs.
    pub seeds: usize,
    /// Half the width of the 95 % confidence interval of the runs' p90; none for one run.
    pub ttft_p90_ci95_ms: Option<f64>,
    /// Tokens answered per second.
    pub output_tokens_s: f64,
    /// Share of all requests that were answered within the SLO.
    pub slo_attainment: f64,
    /// TTFT of the priorities `low` (below 0), `normal` and `high`, where they occur.
    pub ttft_ms_by_priority: BTreeMap<&'static str, Percentiles>,
    /// TTFT at each percentile from 0 to 100.
    #[serde(skip)]
    curve: Vec<f64>,
}

fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

/// The TTFT of the answered requests at each percentile, by nearest rank.
fn curve<'a>(samples: impl Iterator<Item = &'a Sample>) -> Vec<f64> {
    let mut all: Vec<Span> = samples.filter(|it| it.served).map(|it| it.ttft).collect();
    all.sort_unstable();
    let at = |percent: usize| all.get((percent * all.len()).div_ceil(100).saturating_sub(1));
    (0..=100).filter_map(at).map(|ttft| ttft.as_ms()).collect()
}

fn confidence(values: &[f64]) -> Option<f64> {
    let (n, t) =
        (values.len() as f64, STUDENT[values.len().checked_sub(2)?.min(STUDENT.len() - 1)]);
    let mean = values.iter().sum::<f64>() / n;
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (n - 1.0);
    Some(rounded(t * (variance / n).sqrt(), 1))
}

impl Arm {
    /// From the requests of each run.
    pub fn new(policy: &str, sessions: u32, runs: &[Vec<Sample>], slo: Slo) -> Self {
        let samples = || runs.iter().flatten();
        let mut recorder = Recorder::new(policy, sessions, samples().count() as u64);
        let (mut good, mut tokens, mut classes) = (0u64, 0u64, BTreeMap::<_, Times>::new());
        let mut whole_turns = Times::default();
        for sample in samples().filter(|sample| sample.served) {
            whole_turns.add(duration(sample.took()));
            let (p, ttft) = (sample.prompt, duration(sample.ttft));
            let cached = CachedTokens {
                gpu: p.gpu.into(),
                dram: p.dram.into(),
                nvme: p.nvme.into(),
                peer: p.peer.into(),
            };
            let (itl, prompt_tokens) =
                (sample.itl.iter().copied().map(duration).collect(), p.total().into());
            let outcome =
                Outcome { ttft: Some(ttft), itl, prompt_tokens, cached, ..Outcome::default() };
            recorder.add(&outcome, sample.ceiling.into());
            let itl_ms = sample.itl.iter().map(|gap| gap.as_ms()).sum::<f64>()
                / f64::from(sample.output_tokens.max(2) - 1);
            good += u64::from(sample.ttft.as_ms() <= slo.ttft_ms && itl_ms <= slo.itl_ms);
            tokens += u64::from(sample.output_tokens);
            let class = ["low", "normal", "high"][(sample.priority.signum() + 1) as usize];
            classes.entry(class).or_default().add(ttft);
        }
        let seconds = |run: &Vec<Sample>| {
            let end = |it: &Sample| it.at + it.took();
            Some(
                (run.iter().map(end).max()?.as_ms() - run.iter().map(|it| it.at).min()?.as_ms())
                    / 1e3,
            )
        };
        let p90: Vec<f64> =
            runs.iter().filter_map(|run| curve(run.iter()).get(90).copied()).collect();
        let figures = recorder.arm();
        let lost = |it: &Sample| it.ceiling.saturating_sub(it.prompt.cached());
        let returns = || samples().filter(|it| it.served && it.after_tools);
        let cached = returns().filter(|it| lost(it) <= it.ceiling / 20).count() as f64;
        let turns = runs.iter().map(|run| run.iter().filter(|it| it.served).count() * runs.len());
        Self {
            turns: figures.requests - figures.failed,
            turns_ci95: confidence(&turns.map(|it| it as f64).collect::<Vec<_>>()),
            turn_ms: whole_turns.percentiles(),
            policy_fallbacks: 0,
            recomputed_tokens: samples().filter(|it| it.served).map(|it| u64::from(lost(it))).sum(),
            tool_returns_cached: returns()
                .next()
                .map(|_| rounded(cached / returns().count() as f64, 4)),
            seeds: runs.len(),
            ttft_p90_ci95_ms: confidence(&p90),
            output_tokens_s: rounded(
                tokens as f64 / runs.iter().filter_map(seconds).sum::<f64>().max(1e-9),
                1,
            ),
            slo_attainment: rounded(good as f64 / figures.requests.max(1) as f64, 4),
            ttft_ms_by_priority: classes
                .into_iter()
                .map(|(class, times)| (class, times.percentiles()))
                .collect(),
            curve: curve(samples()),
            figures,
        }
    }

    fn load(&self) -> String {
        match self.figures.sessions {
            0 => "open".into(),
            sessions => sessions.to_string(),
        }
    }

    fn cells(&self) -> [String; HEADS.len()] {
        let f = &self.figures;
        let high = self.ttft_ms_by_priority.get("high").and_then(|it| it.p50);
        let interval = |half: Option<f64>| half.map(|it| format!(" ±{it:.0}")).unwrap_or_default();
        [
            match self.policy_fallbacks {
                0 => f.policy.clone(),
                count => format!("{} (failed {count} times)", f.policy),
            },
            self.load(),
            self.turns.to_string() + &interval(self.turns_ci95),
            f.failed.to_string(),
            whole(self.turn_ms.p50),
            whole(self.turn_ms.p90),
            whole(Some(self.output_tokens_s)),
            whole(f.ttft_ms.p50),
            whole(f.ttft_ms.p90) + &interval(self.ttft_p90_ci95_ms),
            whole(f.ttft_ms.p99),
            whole(high),
            whole(f.itl_ms.p50),
            whole(f.itl_ms.p99),
            format!("{:.3}", f.cached_share),
            format!("{:.3}", f.ceiling),
            format!("{:.3}", self.slo_attainment),
        ]
    }
}

const HEADS: [&str; 16] = [
    "policy", "sessions", "turns", "failed", "turn p50", "p90", "tok/s", "TTFT p50", "p90", "p99",
    "high p50", "ITL p50", "p99", "cached", "ceiling", "SLO",
];

/// Lines with the first column aligned left, and the others right.
fn aligned<Row: AsRef<[String]>>(rows: &[Row]) -> String {
    let cells = |column| rows.iter().filter_map(move |row| row.as_ref().get::<usize>(column));
    let cell = |(column, cell): (usize, &String)| match (
        column,
        cells(column).map(|it| it.chars().count()).max().unwrap_or(0),
    ) {
        (0, width) => format!("{cell:<width$}"),
        (_, width) => format!("  {cell:>width$}"),
    };
    let lines =
        rows.iter().map(|row| row.as_ref().iter().enumerate().map(cell).collect::<String>());
    lines.collect::<Vec<_>>().join("\n")
}

impl Report {
    /// For a terminal.
    pub fn table(&self) -> String {
        let rows: Vec<_> =
            [HEADS.map(String::from)].into_iter().chain(self.arms.iter().map(Arm::cells)).collect();
        [self.title.clone(), aligned(&rows), self.legend()].join("\n")
    }

    fn legend(&self) -> String {
        let Slo { ttft_ms, itl_ms } = self.slo;
        format!(
            "Times in ms; ± is the 95 % interval over seeds. Turn: from a request to its last token.\n\
             High: requests with a priority above 0. \
             Ceiling: the cached share with a perfect cache.\n\
             SLO: share with TTFT ≤ {ttft_ms} and mean ITL ≤ {itl_ms}."
        )
    }
}

/// A bar on a terminal's stderr, which is cleared on drop.
fn progress(steps: u64, unit: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} {msg}, {eta} left");
    let bar = ProgressBar::new(steps).with_message(unit).with_finish(ProgressFinish::AndClear);
    let bar = bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.tick();
    bar
}
