//! `/admin/v1/usage`

use crate::admin::guard::Problem;
use crate::admin::types::{Pending, UsageReport, UsageRow};
use crate::usage::Accounting;
use axum::Json;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use jiff::civil::Date;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;

const EPOCH: Date = Date::constant(1970, 1, 1);
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    from: Option<String>,
    to: Option<String>,
    format: Option<String>,
}

fn day(text: Option<&str>, default: u32) -> Result<u32, String> {
    let Some(text) = text else { return Ok(default) };
    let date: Date = text.parse().map_err(|_| format!("{text:?} is not a date like 2026-12-01"))?;
    Ok((date - EPOCH).get_days().try_into().unwrap_or(0))
}

pub(crate) async fn serve(
    State(usage): State<Arc<Accounting>>,
    Query(wanted): Query<Wanted>,
) -> Result<Response, Problem> {
    let (from, to) = (day(wanted.from.as_deref(), 0)?, day(wanted.to.as_deref(), u32::MAX)?);
    if from > to {
        return Err("`from` is after `to`".into());
    }
    let ((rows, answers), mut sums) =
        (usage.gather(from, to).await, BTreeMap::<_, [u64; 4]>::new());
    for (key, counts) in rows {
        let sum = sums.entry((key.day, key.tenant, key.key)).or_default();
        *sum = std::array::from_fn(|at| sum[at].saturating_add(counts[at]));
    }
    let rows =
        sums.into_iter().map(|((day, tenant, key), [requests, cached, computed, generated])| {
            UsageRow {
                day: audit::time(u64::from(day) * 86_400_000)[..10].into(),
                tenant: tenant.0,
                key,
                requests,
                prompt_tokens: cached.saturating_add(computed),
                cached_tokens: cached,
                computed_tokens: computed,
                generated_tokens: generated,
            }
        });
    let report = UsageReport { usage: rows.collect(), pending: Pending::of(&answers) };
    match wanted.format.as_deref() {
        None | Some("json") => Ok(Json(report).into_response()),
        Some("csv") => {
            Ok(([(header::CONTENT_TYPE, "text/csv")], report.csv() + "\n").into_response())
        }
        Some(_) => Err("format must be json or csv".into()),
    }
}
