//! `/admin/v1/usage`

use crate::admin::guard::Problem;
use crate::admin::types::{Pending, UsageReport, UsageRow};
use crate::usage::{Accounting, COPIES, key_and_model};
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    /// The first day, as 2026-12-31.
    from: Option<String>,
    /// The last day.
    to: Option<String>,
    /// `json` or `csv`.
    format: Option<String>,
    /// `model` gives a row for each.
    by: Option<String>,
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
    let by_model = match wanted.by.as_deref() {
        None => false,
        Some("model") => true,
        Some(_) => return Err("`by` must be model".into()),
    };
    // A total comes before the rows of its models. What they leave of it was counted by an older release.
    for (row, counts) in &rows {
        let (key, model) = key_and_model(row);
        let mut add = |model: &str, how: fn(u64, u64) -> u64| {
            let sum = sums
                .entry((row.day, &row.tenant, key, by_model.then(|| model.to_owned())))
                .or_default();
            *sum = std::array::from_fn(|at| how(sum[at], counts[at]));
        };
        match model {
            None => add("", u64::saturating_add),
            Some(model) if by_model => {
                add(model, u64::saturating_add);
                add("", u64::saturating_sub);
            }
            Some(_) => {}
        }
    }
    sums.retain(|_, [requests, ..]| !by_model || *requests > 0);
    let rows = sums.into_iter().map(
        |((day, tenant, key, model), [requests, cached, computed, generated])| UsageRow {
            day: audit::time(u64::from(day) * 86_400_000)[..10].into(),
            tenant: tenant.0.clone(),
            key: key.into(),
            model,
            requests,
            prompt_tokens: cached.saturating_add(computed),
            cached_tokens: cached,
            computed_tokens: computed,
            generated_tokens: generated,
        },
    );
    let pending = Pending::of(&answers);
    let report = UsageReport { usage: rows.collect(), incomplete: pending.len() > COPIES, pending };
    match wanted.format.as_deref() {
        None | Some("json") => Ok(Json(report).into_response()),
        Some("csv") => {
            Ok(([(header::CONTENT_TYPE, "text/csv")], report.csv() + "\n").into_response())
        }
        Some(_) => Err("format must be json or csv".into()),
    }
}
