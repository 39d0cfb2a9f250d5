//! `/admin/v1/blocks`, `purges` and `retention`: the blocks of the whole cluster.

use crate::admin::routes::problem;
use crate::blocks::orders::Answers;
use crate::node::Node;
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use protocol::hash::PrefixHash;
use protocol::id::{NodeId, SessionId, TenantId};
use protocol::kv::{Blocks, Done, Order, PIN_MAX, Row, Tombstone};
use protocol::time::Span;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) fn routes() -> Router<Arc<Node>> {
    Router::new()
        .route("/admin/v1/blocks", get(list))
        .route("/admin/v1/blocks/pin", post(pin))
        .route("/admin/v1/blocks/unpin", post(unpin))
        .route("/admin/v1/blocks/purge", post(purge))
        .route("/admin/v1/purges", get(purges))
        .route("/admin/v1/retention", get(retention))
}

/// Which blocks.
#[derive(clap::Args, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct Which {
    /// All blocks of this tenant, or the tenant of --session or --prefix. Without API keys it is `local`.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// The blocks of this session and its sub-agents.
    #[arg(long, value_name = "ID")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    /// A prefix hash, as `blocks show` prints them.
    #[arg(long, value_name = "HASH")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    /// The blocks that this node computed.
    #[arg(long, value_name = "NODE_ID")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    producer: Option<String>,
    #[arg(skip)]
    pub(crate) ttl_s: Option<u64>,
}

/// Refuses `null`. Beside a tenant, a script's unset variable would mean all of that tenant's blocks.
fn given<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    String::deserialize(from).map(Some)
}

/// A request that cannot be carried out.
struct Problem(StatusCode, String);

impl From<&str> for Problem {
    fn from(why: &str) -> Self {
        Self(StatusCode::BAD_REQUEST, why.into())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        problem(self.0, self.1)
    }
}

type Answer = Result<Json<Value>, Problem>;

impl Which {
    fn blocks(&self, node: &Node) -> Result<Option<Blocks>, Problem> {
        let tenant = || match &self.tenant {
            Some(name) if name.is_empty() || name.len() > 64 => {
                Err("a tenant's name has 1 to 64 characters")
            }
            Some(name) => Ok(TenantId(name.clone())),
            None if node.config.http.keys.is_some() => {
                Err("this node has API keys, so name the tenant too")
            }
            None => Ok(TenantId::local()),
        };
        Ok(Some(match (&self.tenant, &self.session, &self.prefix, &self.producer) {
            (None, None, None, None) => return Ok(None),
            (_, None, None, None) => Blocks::Tenant(tenant()?),
            (_, Some(id), None, None) => Blocks::Session(
                tenant()?,
                SessionId::new(id)
                    .ok_or("a session id has 1 to 256 bytes and no control character")?,
            ),
            (_, None, Some(hash), None) => {
                let wrong = "a prefix hash has 32 hexadecimal digits; `blocks show` prints them";
                Blocks::Prefix(tenant()?, PrefixHash::parse(hash).ok_or(wrong)?)
            }
            (None, None, None, Some(id)) => {
                let mut members = [node.id].into_iter().chain(node.others());
                let short = members.find(|it| id.len() >= 8 && it.to_string().starts_with(id));
                let wrong =
                    "give a member's id as `status` prints it, or all 64 hexadecimal digits";
                Blocks::Producer(short.or(NodeId::parse(id)).ok_or(wrong)?)
            }
            _ => {
                return Err(
                    "give only one of session, prefix and producer, and no tenant with a producer"
                        .into(),
                );
            }
        }))
    }

    fn named(&self, node: &Node) -> Result<Blocks, Problem> {
        Ok(self.blocks(node)?.ok_or("name the blocks by tenant, session, prefix or producer")?)
    }
}

fn named(blocks: &Blocks) -> Value {
    match blocks {
        Blocks::Tenant(tenant) => json!({ "tenant": tenant }),
        Blocks::Session(tenant, session) => json!({ "tenant": tenant, "session": session }),
        Blocks::Prefix(tenant, prefix) => json!({ "tenant": tenant, "prefix": prefix.to_string() }),
        Blocks::Producer(node) => json!({ "producer": node.to_string() }),
    }
}

pub(crate) fn tombstone(it: &Tombstone) -> Value {
    let (id, ordered) =
        (format!("{:032x}", it.id), crate::audit::time(it.unix.saturating_mul(1000)));
    json!({ "id": id, "of": named(&it.blocks), "ordered": ordered, "by": it.by.to_string() })
}

/// The members that gave no answer.
pub(crate) fn pending<T>(answers: &Answers<T>) -> Value {
    let failed = answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().err()?)));
    failed.map(|(node, why)| json!({ "node": node.to_string(), "reason": why })).collect()
}

fn answered(answers: &Answers<Done>) -> impl Iterator<Item = (&NodeId, &Done)> {
    answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?)))
}

fn seconds(span: Option<Span>) -> Option<u64> {
    span.map(|span| span.0.div_ceil(Span::secs(1).0))
}

fn row(node: &NodeId, row: &Row) -> Value {
    json!({
        "node": node.to_string(), "tier": crate::admin::metrics::tier_name(row.tier),
        "tenant": row.tenant, "session": row.session, "class": crate::admin::metrics::CLASSES[row.class as usize],
        "blocks": row.blocks, "tokens": row.tokens, "prefix": row.prefix.to_string(), "priority": row.priority,
        "pinned": row.pinned, "pin_s": seconds(row.pin), "ends_s": seconds(row.ends),
    })
}

async fn list(State(node): State<Arc<Node>>, Query(which): Query<Which>) -> Answer {
    let answers = node.order_all(&Order::List(which.blocks(&node)?)).await;
    let rows = answered(&answers).flat_map(|(node, done)| {
        done.rows.iter().filter(|it| it.blocks > 0).map(|it| row(node, it))
    });
    let left_out: u64 = answered(&answers).map(|(_, done)| done.refused).sum();
    Ok(Json(
        json!({ "rows": rows.collect::<Value>(), "blocks_left_out": left_out, "pending": pending(&answers) }),
    ))
}

async fn carry_out(node: &Node, event: &'static str, order: Order, mut told: Value) -> Answer {
    let answers = node.order_all(&order).await;
    told["blocks"] = answered(&answers).map(|(_, done)| done.blocks).sum::<u64>().into();
    told["over_budget"] = answered(&answers).map(|(_, done)| done.refused).sum::<u64>().into();
    told["pending"] = pending(&answers);
    node.audit.note(event, told.clone());
    Ok(Json(told))
}

async fn pin(State(node): State<Arc<Node>>, Json(which): Json<Which>) -> Answer {
    let (blocks, ttl) = (which.named(&node)?, Span::secs(which.ttl_s.unwrap_or(3600)));
    if ttl == Span::ZERO || ttl > PIN_MAX {
        return Err(
            "a pin lasts from one second to two hours; pin again to keep blocks longer".into()
        );
    }
    let told = json!({ "of": named(&blocks), "ttl_s": seconds(Some(ttl)) });
    carry_out(&node, "pin", Order::Pin(blocks, ttl), told).await
}

async fn unpin(State(node): State<Arc<Node>>, Json(which): Json<Which>) -> Answer {
    let blocks = which.named(&node)?;
    let told = json!({ "of": named(&blocks) });
    carry_out(&node, "unpin", Order::Unpin(blocks), told).await
}

/// Nodes with an engine that keeps a cache of its own, which no purge and no `max_age` reaches.
fn guests(node: &Node) -> Value {
    let has_guest = |member: &NodeId| {
        let resident = |kind: &str| matches!(kind, "embedded" | "mock");
        node.view_of(member, |view| view.engines.iter().any(|it| !resident(&it.kind))) == Some(true)
    };
    [node.id].into_iter().chain(node.others()).filter(has_guest).map(|it| it.to_string()).collect()
}

async fn purge(State(node): State<Arc<Node>>, uri: Uri, Json(which): Json<Which>) -> Answer {
    if uri.query().is_some() {
        return Err("name the blocks in the body only, not in a query".into());
    }
    let failed = |why| Problem(StatusCode::INTERNAL_SERVER_ERROR, why);
    let (it, gone) = node.purge(which.named(&node)?).await.map_err(failed)?;
    let (answers, mut receipt) = (node.share_purges_with_all().await, tombstone(&it));
    let others = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(member, _)| member);
    receipt["blocks_here"] = gone.into();
    receipt["confirmed"] = [&node.id].into_iter().chain(others).map(NodeId::to_string).collect();
    receipt["pending"] = pending(&answers);
    receipt["guest_engines"] = guests(&node);
    node.audit.note("purge_receipt", receipt.clone());
    Ok(Json(receipt))
}

/// The receipts of the last thousand purges, as they stand now.
async fn purges(State(node): State<Arc<Node>>) -> Json<Value> {
    let (answers, first) =
        (node.share_purges_with_all().await, node.purges.count().saturating_sub(1000));
    let receipt = |(position, it): (usize, Tombstone)| {
        let (confirmed, open): (Answers<()>, _) =
            answers.iter().cloned().partition(|(member, _)| node.has_confirmed(member, position));
        let mut receipt = tombstone(&it);
        let confirmed = [node.id].into_iter().chain(confirmed.iter().map(|(member, _)| *member));
        receipt["confirmed"] = confirmed.map(|member| member.to_string()).collect();
        receipt["pending"] = pending(&open);
        receipt
    };
    Json(
        json!({ "purges": (first as usize..).zip(node.purges.page(first)).map(receipt).collect::<Value>() }),
    )
}

/// For each tenant with a `max_age` on some node: whether every copy of its blocks ends within that.
async fn retention(State(node): State<Arc<Node>>) -> Json<Value> {
    let answers = node.order_all(&Order::List(None)).await;
    let rows = || answered(&answers).flat_map(|(_, done)| &done.rows);
    let there = rows().filter_map(|row| Some((&row.tenant.as_ref()?.0, row.max_age?)));
    let mut limits = BTreeMap::<_, Span>::new();
    for (name, most) in there {
        limits.entry(name).and_modify(|least| *least = most.min(*least)).or_insert(most);
    }
    let tenant = |(name, most): (&String, Span)| {
        let own = || rows().filter(|row| row.tenant.as_ref().is_some_and(|it| it.0 == *name));
        let beyond = own().filter(|row| row.ends.is_none_or(|ends| ends > most));
        json!({
            "tenant": name, "max_age_s": seconds(Some(most)),
            "blocks": own().map(|row| u64::from(row.blocks)).sum::<u64>(),
            "last_ends_s": seconds(own().filter_map(|row| row.ends).max()),
            "violations": beyond.map(|row| u64::from(row.blocks)).sum::<u64>(),
        })
    };
    let report = json!({
        "tenants": limits.into_iter().map(tenant).collect::<Value>(),
        "nodes": answered(&answers).count(), "pending": pending(&answers), "guest_engines": guests(&node),
    });
    node.audit.note("retention_report", report.clone());
    Json(report)
}
