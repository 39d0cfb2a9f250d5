//! `/admin/v1/snapshot`: the whole cluster for `top` and the console, from the reports of its members.

use crate::admin::guard::Problem;
use crate::admin::report::{self, ROWS_MAX, Report};
use crate::admin::sources::Sources;
use crate::admin::status;
use crate::admin::types::Pending;
use crate::admin::types::view::{
    ClassRow, Move, Rates, Snapshot, SnapshotQuery, TierRow, Tokens, Warning,
};
use crate::monitor::history::{HOUR_S, SLOT_S, STEPS, Sums};
use axum::extract::{Query, State};
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::future::join_all;
use protocol::id::NodeId;
use protocol::kv::Call;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Longest wait for a report. The snapshot goes without it then.
const REPORT_WITHIN: Duration = Duration::from_millis(1500);
/// Most members that are asked, those of this site first.
const ASKED_MAX: usize = 256;
/// A snapshot is reused for so long for each member, which bounds its cost however many look.
const FRESH_PER_MEMBER: Duration = Duration::from_millis(50);
const REFRESH_MIN: Duration = Duration::from_secs(2);
/// The largest moves are listed.
const MOVES_MAX: usize = 100;

/// The last snapshot for each length of step, and until when it is fresh.
pub(super) type Cache = Arc<Mutex<BTreeMap<u32, (Instant, Bytes)>>>;

fn rates(sums: &Sums, seconds: f64) -> Rates {
    let (tokens, quantile) =
        (Tokens::from(sums.prompt), |share| sums.ttft.quantile(share).map(|it| it * 1e3));
    Rates {
        requests_s: sums.requests as f64 / seconds,
        errors_s: sums.errors as f64 / seconds,
        output_tokens_s: sums.output as f64 / seconds,
        ttft_p50_ms: quantile(0.5),
        ttft_p90_ms: quantile(0.9),
        cached_share: tokens.cached_share(),
    }
}

fn class(name: String, sums: &Sums) -> ClassRow {
    let ([missed, met], Rates { ttft_p50_ms, ttft_p90_ms, .. }) = (sums.targets, rates(sums, 1.0));
    let Sums { requests, errors, .. } = *sums;
    ClassRow {
        class: name,
        requests,
        errors,
        met,
        missed,
        ttft_p50_ms,
        ttft_p90_ms,
        prompt_tokens: sums.prompt.into(),
    }
}

/// Fills in what the members have reported.
fn merge(mut all: Snapshot, reports: Vec<(NodeId, Report)>) -> Snapshot {
    let (mut steps, mut classes, mut total) =
        ([Sums::default(); STEPS], BTreeMap::<_, Sums>::new(), Sums::default());
    let mut warnings = BTreeMap::<_, Vec<_>>::new();
    for (node, Report { warnings: own, window, tiers, prefetch, requests, events }) in reports {
        own.into_iter().for_each(|text| warnings.entry(text).or_default().push(node.to_string()));
        window
            .steps
            .iter()
            .for_each(|(age, sums)| steps.get_mut(*age).into_iter().for_each(|it| it.add(sums)));
        for (name, sums) in window.classes {
            classes.entry(name).or_default().add(&sums);
            total.add(&sums);
        }
        all.moves.extend(window.fetched.into_iter().map(|(from, bytes)| Move {
            from,
            to: node.to_string(),
            bytes,
        }));
        crate::admin::types::view::add(&mut all.prefetch, prefetch);
        all.tiers.extend(tiers);
        all.requests.extend(requests);
        all.events.extend(events);
    }
    all.moves.sort_by_key(|it| u64::MAX - it.bytes);
    all.moves.truncate(MOVES_MAX);
    all.requests.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    all.requests.truncate(ROWS_MAX);
    all.events.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    all.events.truncate(ROWS_MAX);
    Snapshot {
        warnings: warnings.into_iter().map(|(text, nodes)| Warning { text, nodes }).collect(),
        history: steps.iter().rev().map(|it| rates(it, all.step_s.into())).collect(),
        total: class(String::new(), &total),
        classes: classes
            .into_iter()
            .filter(|it| !it.0.is_empty())
            .map(|(name, sums)| class(name, &sums))
            .collect(),
        tiers: TierRow::sum(all.tiers.drain(..)),
        ..all
    }
}

async fn take(sources: &Sources, step_s: u32, refresh: Duration) -> Snapshot {
    let (peers, members) = (&sources.requests.orders.peers, &sources.requests.local.members);
    let mut others = members.others();
    others.retain(|it| !members.is_missing(it));
    others.sort_by_cached_key(|it| members.is_far(it));
    let rows = (2 * ROWS_MAX / (others.len() + 1)).max(2);
    let call = Call::Report(step_s, rows as u32);
    let ask = async |(nth, member): (usize, NodeId)| {
        if nth >= ASKED_MAX {
            return (
                member,
                Err(format!("only {ASKED_MAX} members are asked; ask a node of its site")),
            );
        }
        let report = tokio::time::timeout(REPORT_WITHIN, peers.call_for_json(member, &call)).await;
        (member, report.unwrap_or_else(|_| Err("it does not answer in time".into())))
    };
    let (own, mut reports) = tokio::join!(
        report::of(sources, step_s, rows),
        join_all(others.into_iter().enumerate().map(ask))
    );
    reports.push((members.id, Ok(own)));
    let snapshot = Snapshot {
        cluster: members.membership().cluster().to_string(),
        id: members.id.to_string(),
        step_s,
        refresh_ms: refresh.as_millis() as u64,
        nodes: status::nodes(sources),
        pending: Pending::of(&reports),
        ..Snapshot::default()
    };
    merge(
        snapshot,
        reports.into_iter().filter_map(|(node, report)| Some((node, report.ok()?))).collect(),
    )
}

pub(super) async fn serve(
    State((sources, cache)): State<(Arc<Sources>, Cache)>,
    Query(SnapshotQuery { minutes }): Query<SnapshotQuery>,
) -> Result<impl IntoResponse, Problem> {
    let local = &sources.requests.local;
    let lived = (local.monitor.now().0 / 60_000_000_000) as u32 + 1;
    let minutes = minutes.unwrap_or(lived.next_multiple_of(SLOT_S).min(HOUR_S / 60));
    // There are 60 steps, so a step has as many seconds as the whole has minutes.
    if !(SLOT_S..=HOUR_S / 60).contains(&minutes) || !minutes.is_multiple_of(SLOT_S) {
        return Err("minutes must be a multiple of 5, from 5 to 60".into());
    }
    let mut cache = cache.lock().await;
    if cache.get(&minutes).is_none_or(|(until, _)| *until <= Instant::now()) {
        let fresh = FRESH_PER_MEMBER * local.members.others().len().min(ASKED_MAX) as u32;
        let json = serde_json::to_vec(&take(&sources, minutes, fresh.max(REFRESH_MIN)).await)
            .unwrap_or_default();
        cache.insert(minutes, (Instant::now() + fresh, json.into()));
    }
    Ok((
        [("content-type", "application/json"), ("cache-control", "no-store")],
        cache[&minutes].1.clone(),
    ))
}
