//! `bench replay --sweep`: policies under many loads, judged by the turns that they finish.

use super::{Arm, aligned};
use crate::report::whole;
use serde::Serialize;
use sim::Scenario;

#[cfg(test)]
mod tests;

/// The first is compared with the best of the others.
pub const POLICIES: &str = "kv,session,round-robin,least-loaded,dynamo,dynamo-two-tier";

/// Larger clusters have several engines on each node.
const NODES_MAX: u32 = 16;

/// What sessions have in common.
#[derive(Clone, Copy, Debug)]
enum Prompts {
    One,
    Many,
    None,
}

/// One cluster under one load.
#[derive(Clone, Copy, Debug)]
pub struct Cell {
    engines: u32,
    /// The engines of every other node have half the speed.
    unequal: bool,
    /// Sessions for each engine.
    sessions: u32,
    /// Mean tokens of an answer.
    answer: u32,
    prompts: Prompts,
    fetch: bool,
}

const fn cell(
    engines: u32,
    unequal: bool,
    sessions: u32,
    answer: u32,
    prompts: Prompts,
    fetch: bool,
) -> Cell {
    Cell { engines, unequal, sessions, answer, prompts, fetch }
}

/// The router's weights were tuned on other loads, of three and six engines and with other lengths.
const GENERATED: [Cell; 18] = [
    cell(2, false, 2, 200, Prompts::One, false),
    cell(2, true, 8, 20, Prompts::Many, true),
    cell(2, false, 24, 20, Prompts::None, false),
    cell(2, true, 2, 2000, Prompts::None, true),
    cell(2, false, 8, 2000, Prompts::One, false),
    cell(2, true, 24, 200, Prompts::Many, false),
    cell(4, false, 2, 20, Prompts::Many, false),
    cell(4, false, 8, 200, Prompts::One, false),
    cell(4, true, 8, 200, Prompts::None, false),
    cell(4, false, 24, 200, Prompts::One, true),
    cell(4, true, 24, 20, Prompts::One, false),
    cell(4, false, 8, 2000, Prompts::Many, true),
    cell(16, true, 2, 200, Prompts::One, true),
    cell(16, false, 8, 20, Prompts::None, true),
    cell(16, false, 8, 200, Prompts::Many, false),
    cell(16, true, 2, 2000, Prompts::One, false),
    cell(64, false, 2, 200, Prompts::One, false),
    cell(64, true, 8, 20, Prompts::Many, true),
];

/// A trace brings its own prompts and answers.
const RECORDED: [Cell; 4] = [
    cell(4, false, 2, 0, Prompts::None, false),
    cell(4, false, 8, 0, Prompts::None, true),
    cell(8, true, 2, 0, Prompts::None, true),
    cell(8, true, 8, 0, Prompts::None, false),
];

/// The cells for a trace, or those with generated agents.
pub fn cells(recorded: bool) -> &'static [Cell] {
    if recorded { &RECORDED } else { &GENERATED }
}

impl Cell {
    /// In words.
    pub fn name(&self) -> String {
        let unequal = if self.unequal { " unequal" } else { "" };
        let agents = match (self.answer, self.prompts) {
            (0, _) => String::new(),
            (tokens, Prompts::One) => format!(", {tokens} tokens, one system prompt"),
            (tokens, Prompts::Many) => format!(", {tokens} tokens, many system prompts"),
            (tokens, Prompts::None) => format!(", {tokens} tokens, no system prompt"),
        };
        let fetch = if self.fetch { ", fetch" } else { "" };
        format!(
            "{}{unequal} engines, {} sessions{agents}{fetch}",
            self.engines,
            self.engines * self.sessions
        )
    }

    /// `base` with this cluster and load. Clients give no hints.
    pub fn scenario(&self, base: &Scenario) -> Scenario {
        // The simulator's time grows with the square of the nodes.
        let each = self.engines.div_ceil(NODES_MAX);
        let mut scenario =
            Scenario { nodes: self.engines / each, heal_seconds: 600, ..base.clone() };
        let (c, w) = (&mut scenario.cluster, &mut scenario.workload);
        (c.engines, c.block_tokens, c.engine_slots) = (each as u16, 64, 4096);
        c.dram_slots = if self.fetch { 2 * each * c.engine_slots } else { 0 };
        c.speeds = if self.unequal { vec![1.0, 0.5] } else { Vec::new() };
        (w.sessions, w.osl_scale) = (self.engines * self.sessions, 0.0);
        (w.trace_sessions, w.output_tokens) = (w.sessions, (2 * self.answer).max(1));
        (w.families, w.system_tokens) = match self.prompts {
            Prompts::One => (1, 4096),
            Prompts::Many => (w.sessions.div_ceil(3), 4096),
            Prompts::None => (1, 0),
        };
        // Long enough for each session to finish several turns, and shorter where there are many.
        let seconds = match self.answer {
            0 => 120,
            1..100 => 30,
            100..1000 => 60,
            _ => 240,
        };
        scenario.seconds = if self.engines > 4 { seconds / 2 } else { seconds };
        scenario
    }
}

/// One cell's figures.
#[derive(Debug, Serialize)]
pub struct Row {
    /// What was played.
    pub cell: String,
    /// The turns of the first policy as a share of those of the best other one.
    pub ratio: Option<f64>,
    /// One for each policy.
    pub arms: Vec<Arm>,
}

impl Row {
    /// The first arm is the one that is judged.
    pub fn new(cell: &Cell, arms: Vec<Arm>) -> Self {
        let best = arms.iter().skip(1).map(|arm| arm.turns).max().filter(|turns| *turns > 0);
        let ratio = arms.first().zip(best).map(|(first, best)| first.turns as f64 / best as f64);
        Self { cell: cell.name(), ratio, arms }
    }

    fn cells(&self) -> Vec<String> {
        let best = self.arms.iter().skip(1).max_by_key(|arm| arm.turns);
        let both = |figure: fn(&Arm) -> Option<f64>| {
            format!(
                "{} / {}",
                whole(self.arms.first().and_then(figure)),
                whole(best.and_then(figure))
            )
        };
        let figures = [
            self.ratio.map_or("-".into(), |ratio| format!("{ratio:.3}")),
            both(|arm| arm.turn_ms.p90),
            both(|arm| arm.figures.ttft_ms.p90),
        ];
        let turns = self.arms.iter().map(|arm| arm.turns.to_string());
        [self.cell.clone()].into_iter().chain(turns).chain(figures).collect()
    }
}

/// For a terminal.
pub fn table(rows: &[Row]) -> String {
    let policies =
        rows.iter().take(1).flat_map(|row| &row.arms).map(|arm| arm.figures.policy.as_str());
    let heads =
        ["turns finished"].into_iter().chain(policies).chain(["ratio", "turn p90", "TTFT p90"]);
    let rows: Vec<_> = [heads.map(String::from).collect()]
        .into_iter()
        .chain(rows.iter().map(Row::cells))
        .collect();
    aligned(&rows)
        + "\nThe last three columns compare the first policy with the other that finished most turns. Times in ms."
}
