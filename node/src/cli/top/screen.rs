//! A snapshot as lines of text that fit a terminal.

use crate::admin::types::view::{ClassRow, Rates, RequestRow, Snapshot, TierRow, Tokens};
use crate::admin::types::{Member, MemberEngine};
use std::collections::BTreeMap;
use std::ops::Range;
use unicode_width::UnicodeWidthChar;

/// Widest name that a user has chosen.
const NAME_MAX: usize = 24;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A text within so many columns, in which no character can act on the terminal.
pub(super) fn cut(text: &str, width: usize) -> String {
    let is_inert = |it: char| it.width() > Some(0) || it.is_alphabetic();
    let chars: Vec<char> = text
        .chars()
        .flat_map(|it| if is_inert(it) { vec![it] } else { it.escape_default().collect() })
        .collect();
    let columns = |it: &char| it.width().unwrap_or(0);
    if chars.iter().map(columns).sum::<usize>() <= width {
        return chars.into_iter().collect();
    }
    let fitting = chars.into_iter().scan(1, |used, it| {
        *used += columns(&it);
        (*used <= width).then_some(it)
    });
    fitting.chain(['…']).collect()
}

fn name(text: &str) -> String {
    if text.is_empty() { "-".into() } else { cut(text, NAME_MAX) }
}

fn short(id: &str) -> String {
    cut(&format!("{id:.8}"), 8)
}

fn time(ms: Option<f64>) -> String {
    match ms {
        None => "-".into(),
        Some(ms @ ..1000.0) => format!("{ms:.0} ms"),
        Some(ms @ ..100_000.0) => format!("{:.1} s", ms / 1e3),
        Some(ms) => format!("{:.0} min", ms / 6e4),
    }
}

fn age(seconds: f64) -> String {
    if seconds < 100.0 { format!("{seconds:.0} s") } else { format!("{:.0} min", seconds / 60.0) }
}

fn percent(share: Option<f64>) -> String {
    share.map_or("-".into(), |it| format!("{:.0}%", it * 100.0))
}

fn list(counts: &BTreeMap<String, u64>) -> String {
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|it| u64::MAX - it.1);
    counts
        .iter()
        .map(|(key, count)| format!("{} {count}", name(key)))
        .collect::<Vec<_>>()
        .join(", ")
}

fn table(heads: &str, rows: impl Iterator<Item = Vec<String>>, right: Range<usize>) -> Vec<String> {
    let lines: Vec<_> = common::print::table(&heads.split(' ').collect::<Vec<_>>(), rows, right)
        .lines()
        .map(String::from)
        .collect();
    if lines.len() > 1 { lines } else { Vec::new() }
}

/// The latest value of each figure, and as much of its history as fits.
fn plots(all: &Snapshot, width: usize) -> Vec<String> {
    let plot = |title: &str, of: fn(&Rates) -> Option<f64>, show: fn(Option<f64>) -> String| {
        let values: Vec<_> = all.history.iter().map(of).collect();
        let most = values.iter().flatten().fold(f64::MIN_POSITIVE, |most, it| it.max(most));
        let bar = |it: &Option<f64>| {
            it.filter(|it| *it > 0.0)
                .map_or(' ', |it| BARS[((it / most * 7.0).round() as usize).min(7)])
        };
        let bars: String = values
            .iter()
            .skip(values.len().saturating_sub(width.saturating_sub(25)))
            .map(bar)
            .collect();
        format!("{title:<10} last {:>7}  {bars}", show(values.iter().rev().find_map(|it| *it)))
    };
    vec![
        plot("requests/s", |it| Some(it.requests_s), |it| format!("{:.1}", it.unwrap_or_default())),
        plot("TTFT p50", |it| it.ttft_p50_ms, time),
        plot("TTFT p90", |it| it.ttft_p90_ms, time),
        plot("cached", |it| it.cached_share, percent),
    ]
}

fn nodes(all: &Snapshot) -> Vec<String> {
    let mut nodes = Vec::from_iter(&all.nodes);
    // Those that need attention come first, in case not all fit.
    nodes.sort_by_key(|it| (it.state == "alive", &it.site));
    let row = |node: &Member| {
        let sum = |of: fn(&MemberEngine) -> u32| {
            node.engines.iter().map(|it| u64::from(of(it))).sum::<u64>()
        };
        let (used, room) = (sum(|it| it.load.active_blocks), sum(|it| it.load.total_blocks));
        let path = node.path.as_ref().and_then(|it| match it.no_path {
            true => Some("none".into()),
            false => Some(format!("{} {}", it.via.as_ref()?, time(it.rtt_ms))),
        });
        let standby = node.standby.iter().map(|it| format!("{} ({})", it.model, it.state));
        let models: Vec<_> =
            node.engines.iter().map(|it| it.model.clone()).chain(standby).collect();
        vec![
            short(&node.id) + if node.id == all.id { "*" } else { "" },
            name(&node.site),
            name(&node.state),
            sum(|it| it.load.running).to_string(),
            sum(|it| it.load.waiting).to_string(),
            percent((room > 0).then(|| used as f64 / room as f64)),
            node.blocks.dram.to_string(),
            node.blocks.nvme.to_string(),
            name(&path.unwrap_or_default()),
            cut(&models.join(", "), 200),
        ]
    };
    table("NODE SITE STATE RUN WAIT KV DRAM NVME PATH MODELS", nodes.into_iter().map(row), 3..8)
}

fn classes(all: &Snapshot) -> Vec<String> {
    let row = |it: &ClassRow| {
        let judged = it.met.saturating_add(it.missed);
        vec![
            name(&it.class),
            it.requests.to_string(),
            it.errors.to_string(),
            percent((judged > 0).then(|| it.met as f64 / judged as f64)),
            time(it.ttft_p50_ms),
            time(it.ttft_p90_ms),
            percent(it.prompt_tokens.cached_share()),
        ]
    };
    table("CLASS REQUESTS ERRORS SLO P50 P90 CACHED", all.classes.iter().map(row), 1..7)
}

fn tiers(all: &Snapshot) -> Vec<String> {
    let row = |it: &TierRow| {
        let counts = [
            it.blocks,
            it.slots,
            it.pinned,
            it.evictions.values().copied().fold(0, u64::saturating_add),
        ];
        [name(&it.tier)]
            .into_iter()
            .chain(counts.map(|it| it.to_string()))
            .chain([list(&it.tenants), list(&it.classes)])
            .collect()
    };
    let mut lines =
        table("TIER BLOCKS OF PINNED EVICTED TENANTS CLASSES", all.tiers.iter().map(row), 1..5);
    lines.extend(
        all.prefetch
            .values()
            .any(|it| *it > 0)
            .then(|| format!("prefetched blocks: {}", list(&all.prefetch))),
    );
    lines
}

fn requests(all: &Snapshot) -> Vec<String> {
    let from = |tokens: &Tokens| {
        tokens.cached().iter().filter(|it| it.1 > 0).map(|it| it.0).collect::<Vec<_>>().join("+")
    };
    let row = |it: &RequestRow| {
        vec![
            short(&it.id),
            name(&it.outcome),
            age(it.age_s),
            time(it.ttft_ms),
            it.prompt_tokens.total().to_string(),
            percent(it.prompt_tokens.cached_share()),
            name(&from(&it.prompt_tokens)),
            cut(it.miss.as_deref().unwrap_or("-"), 32),
            short(it.serving_node.as_deref().unwrap_or("-")),
            name(&it.tenant),
            name(it.session.as_deref().unwrap_or_default()),
        ]
    };
    table(
        "REQUEST OUTCOME AGE TTFT PROMPT CACHED FROM COMPUTED NODE TENANT SESSION",
        all.requests.iter().map(row),
        2..6,
    )
}

fn notes(all: &Snapshot) -> Vec<String> {
    let ids = |nodes: &[String]| match nodes {
        [one] => short(one),
        _ => format!("{} nodes", nodes.len()),
    };
    let mut missing = BTreeMap::<_, Vec<_>>::new();
    all.pending.iter().for_each(|it| missing.entry(&it.reason).or_default().push(it.node.clone()));
    let missing =
        missing.into_iter().map(|(why, nodes)| format!("no figures from {}: {why}", ids(&nodes)));
    all.warnings
        .iter()
        .map(|it| format!("warning on {}: {}", ids(&it.nodes), it.text))
        .chain(missing)
        .collect()
}

/// Without a `height`, all is shown.
pub(super) fn lines(all: &Snapshot, width: usize, height: Option<usize>) -> Vec<String> {
    let (alive, total) = (all.nodes.iter().filter(|it| it.state == "alive").count(), &all.total);
    let mut head = vec![format!(
        "cluster {}: {alive} of {} nodes alive; in {} min {} requests, {} errors, {} cached",
        short(&all.cluster),
        all.nodes.len(),
        all.step_s,
        total.requests,
        total.errors,
        percent(total.prompt_tokens.cached_share()),
    )];
    head.extend(plots(all, width));
    let events = all
        .events
        .iter()
        .take(5)
        .map(|it| vec![age(it.age_s), short(&it.node), cut(&it.text, 200)]);
    let mut parts = vec![
        head,
        notes(all),
        nodes(all),
        classes(all),
        tiers(all),
        requests(all),
        table("AGO NODE EVENT", events, 0..1),
    ];
    parts.retain(|it| !it.is_empty());
    // The longest part gives up lines until all fit; parts of three lines go from the end.
    let mut shown: Vec<_> = parts.iter().map(Vec::len).collect();
    while height.is_some_and(|most| shown.iter().sum::<usize>() + shown.len() > most + 1)
        && shown.len() > 1
    {
        match shown.iter_mut().skip(1).filter(|it| **it > 4).max() {
            Some(longest) => *longest -= 1,
            None => drop(shown.pop()),
        }
    }
    for (part, shown) in parts.iter_mut().zip(&shown).filter(|(part, shown)| part.len() > **shown) {
        let more = part.drain(shown - 1..).count();
        part.push(format!("… and {more} more"));
    }
    let lines = parts[..shown.len()].join(&String::new());
    lines.iter().take(height.unwrap_or(usize::MAX)).map(|it| cut(it.trim_end(), width)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use unicode_width::UnicodeWidthStr;

    #[test]
    fn any_cluster_fits_any_terminal_and_names_cannot_act_on_it() {
        let evil = "\x1b]0;x\x07\x1b[2J\u{9b}\u{202e}世界\r\n".to_owned();
        let node = Member {
            id: evil.clone(),
            site: evil.clone(),
            state: "alive".into(),
            ..Member::default()
        };
        let request =
            RequestRow { session: Some(evil.clone()), tenant: evil, ..RequestRow::default() };
        let history =
            vec![Rates { requests_s: 2.0, ttft_p50_ms: Some(f64::MAX), ..Rates::default() }; 60];
        let all = Snapshot {
            nodes: vec![node; 64],
            requests: vec![request; 50],
            history,
            ..Snapshot::default()
        };
        for (width, height) in [(1, 1), (20, 7), (80, 24), (200, 60)] {
            let lines = lines(&all, width, Some(height));
            assert!(
                lines.len() <= height && lines.iter().all(|it| it.width() <= width),
                "{lines:#?}"
            );
            assert!(!lines.concat().contains(|it: char| it.is_control() || it == '\u{202e}'));
            assert!(
                height < 24 || lines.len() == height && lines.concat().contains("REQUEST"),
                "{lines:#?}"
            );
        }
        assert_eq!(lines(&all, usize::MAX, None).len(), 5 + 1 + 65 + 1 + 51);
    }
}
