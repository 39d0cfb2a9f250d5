//! `/admin/v1/blocks`, `purges` and `retention`: the blocks of the whole cluster.

use crate::actors::records::RecordsRef;
use crate::actors::tables::TablesRef;
use crate::admin::guard::{Answer, Problem};
use crate::admin::types::{
    BlockList, BlockRow, CLASSES, Pending, Pinned, Receipt, Receipts, RetentionReport, Selection,
    TenantRetention, Which, tier_name,
};
use crate::blocks::bucket::Bucket;
use crate::blocks::orders::Orders;
use crate::clock::Clock;
use crate::cluster::peers::Answers;
use crate::events::{Event, Events};
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::routing::{get, post};
use axum::{Json, Router};
use protocol::event::MemberView;
use protocol::hash::PrefixHash;
use protocol::id::{NodeId, SessionId, TenantId};
use protocol::kv::{Blocks, BucketReport, Call, Done, Order, PIN_MAX, Reply, Row, Tombstone};
use protocol::time::Span;
use protocol::wire::handshake::VERSION_6;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) struct BlockRoutes {
    pub(crate) orders: Orders,
    pub(crate) tables: TablesRef,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) events: Events,
    pub(crate) keys: Arc<frontend::Keys>,
    pub(crate) records: RecordsRef,
}

type Parts = State<Arc<BlockRoutes>>;

pub(crate) fn routes(parts: BlockRoutes) -> Router {
    Router::new()
        .route("/admin/v1/blocks", get(list))
        .route("/admin/v1/blocks/pin", post(pin))
        .route("/admin/v1/blocks/unpin", post(unpin))
        .route("/admin/v1/blocks/purge", post(purge))
        .route("/admin/v1/purges", get(purges))
        .route("/admin/v1/retention", get(retention))
        .with_state(Arc::new(parts))
}

impl BlockRoutes {
    fn blocks(&self, which: &Which) -> Result<Option<Blocks>, Problem> {
        let tenant = || match &which.tenant {
            Some(name) if name.is_empty() || name.len() > 64 => {
                Err("a tenant's name has 1 to 64 characters")
            }
            Some(name) => Ok(TenantId(name.clone())),
            None if self.keys.are_required() => {
                Err("this node has API keys, so name the tenant too")
            }
            None => Ok(TenantId::local()),
        };
        Ok(Some(match (&which.tenant, &which.session, &which.prefix, &which.producer) {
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
                let mut members = self.orders.peers.members.all();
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

    fn named(&self, which: &Which) -> Result<Blocks, Problem> {
        Ok(self.blocks(which)?.ok_or("name the blocks by tenant, session, prefix or producer")?)
    }

    /// Pins blocks for `ttl`, or unpins them.
    async fn set_pin(&self, blocks: Blocks, ttl: Option<Span>) -> Pinned {
        let of = (&blocks).into();
        let (order, event): (_, fn(Pinned) -> Event) = match ttl {
            Some(ttl) => (Order::Pin(blocks, ttl), Event::Pin),
            None => (Order::Unpin(blocks), Event::Unpin),
        };
        let answers = self.orders.to_all(&order).await;
        let pinned = Pinned {
            of,
            ttl_s: ttl.map(seconds),
            blocks: answered(&answers).map(|(_, done)| done.blocks).sum(),
            over_budget: answered(&answers).map(|(_, done)| done.refused).sum(),
            pending: Pending::of(&answers),
        };
        self.events.publish(event(pinned.clone()));
        pinned
    }

    fn guest_engines(&self) -> Vec<String> {
        let members = &self.orders.peers.members;
        let external = |view: &MemberView| {
            view.engines.iter().any(|it| !matches!(&*it.kind, "embedded" | "mock"))
        };
        members
            .all()
            .filter(|it| members.view_of(it, external) == Some(true))
            .map(|it| it.to_string())
            .collect()
    }

    /// A purge of a mistyped name is confirmed like any other.
    async fn unknown_tenant(&self, blocks: &Blocks) -> Option<String> {
        let tenant = Selection::from(blocks).tenant.filter(|it| self.keys.lacks(it))?;
        let answers = self.orders.to_all(&Order::List(Some(Blocks::Tenant(tenant.clone())))).await;
        let has_blocks =
            answered(&answers).flat_map(|(_, done)| &done.rows).any(|row| row.blocks > 0);
        (!has_blocks).then(|| {
            format!("the tenant {:?} has no key and no blocks; check its spelling", tenant.0)
        })
    }

    /// Stored responses are sealed under names that only their ids give. In a small cluster every node has all.
    async fn stored_responses(&self, blocks: &Blocks) -> Option<String> {
        let (held, _) = self.records.stats().await?;
        let may_exist =
            held.records > 0 || self.orders.peers.members.others().len() >= state::config::OWNERS;
        (may_exist && !matches!(blocks, Blocks::Producer(_))).then(|| {
            "stored responses; each stays until DELETE /v1/responses/ID or the end of http.responses_h".into()
        })
    }

    /// What this node, and each member that has all purges, says of its bucket.
    async fn buckets(&self, answers: &Answers<()>) -> Vec<Result<BucketReport, String>> {
        let peers = &self.orders.peers;
        let can_tell = |(member, answer): &&(NodeId, Result<(), String>)| {
            answer.is_ok()
                && peers.members.view_of(member, |view| view.version).flatten() > Some(VERSION_6)
        };
        let ask = async |member| match peers.call(member, &Call::Bucket).await {
            Ok(Reply::Bucket(report)) => report.map(Ok),
            Ok(_) => None,
            Err(why) => Some(Err(format!("{} does not tell of its bucket: {why}", member.short()))),
        };
        let theirs = answers.iter().filter(can_tell).map(|(member, _)| ask(*member));
        let own = async { Some(Ok(self.bucket.as_ref()?.report().await)) };
        let (own, theirs) = tokio::join!(own, futures::future::join_all(theirs));
        theirs.into_iter().chain([own]).flatten().collect()
    }

    /// `answers` are those of the other members to the latest exchange of purges.
    fn receipt(
        &self,
        tombstone: &Tombstone,
        answers: &Answers<()>,
        buckets: &[Result<BucketReport, String>],
        confirms: impl Fn(&NodeId, bool) -> bool,
    ) -> Receipt {
        let (confirmed, open): (Vec<_>, Vec<_>) =
            answers.iter().partition(|(member, answer)| confirms(member, answer.is_ok()));
        let confirmed = [&self.orders.peers.members.id]
            .into_iter()
            .chain(confirmed.into_iter().map(|it| &it.0));
        let confirmed = confirmed.map(NodeId::to_string).collect();
        let is_swept =
            buckets.iter().all(|it| it.as_ref().is_ok_and(|it| !it.open.contains(&tombstone.id)));
        let warnings = buckets.iter().flat_map(|report| match report {
            Ok(report) => &report.warnings,
            Err(why) => std::slice::from_ref(why),
        });
        Receipt {
            purge: tombstone.into(),
            confirmed,
            pending: Pending::of(open),
            bucket: buckets
                .iter()
                .any(Result::is_ok)
                .then(|| if is_swept { "confirmed" } else { "pending" }.into()),
            warnings: warnings.cloned().collect(),
            ..Receipt::default()
        }
    }
}

fn answered(answers: &Answers<Done>) -> impl Iterator<Item = (&NodeId, &Done)> {
    answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?)))
}

fn seconds(span: Span) -> u64 {
    span.0.div_ceil(Span::secs(1).0)
}

fn row(node: &NodeId, row: &Row) -> BlockRow {
    BlockRow {
        node: node.to_string(),
        tier: tier_name(row.tier).into(),
        tenant: row.tenant.as_ref().map(|it| it.0.clone()),
        session: row.session.as_ref().map(|it| it.as_str().into()),
        class: CLASSES[row.class as usize].into(),
        blocks: row.blocks,
        tokens: row.tokens,
        prefix: row.prefix.to_string(),
        priority: row.priority,
        pinned: row.pinned,
        pin_s: row.pin.map(seconds),
        ends_s: row.ends.map(seconds),
    }
}

async fn list(State(parts): Parts, Query(which): Query<Which>) -> Answer<BlockList> {
    let answers = parts.orders.to_all(&Order::List(parts.blocks(&which)?)).await;
    let rows = answered(&answers).flat_map(|(node, done)| {
        done.rows.iter().filter(|it| it.blocks > 0).map(|it| row(node, it))
    });
    let blocks_left_out = answered(&answers).map(|(_, done)| done.refused).sum();
    Ok(Json(BlockList { rows: rows.collect(), blocks_left_out, pending: Pending::of(&answers) }))
}

async fn pin(State(parts): Parts, Json(which): Json<Which>) -> Answer<Pinned> {
    let (blocks, ttl) = (parts.named(&which)?, Span::secs(which.ttl_s.unwrap_or(3600)));
    if ttl == Span::ZERO || ttl > PIN_MAX {
        return Err(
            "a pin lasts from one second to two hours; pin again to keep blocks longer".into()
        );
    }
    Ok(Json(parts.set_pin(blocks, Some(ttl)).await))
}

async fn unpin(State(parts): Parts, Json(which): Json<Which>) -> Answer<Pinned> {
    Ok(Json(parts.set_pin(parts.named(&which)?, None).await))
}

async fn purge(State(parts): Parts, uri: Uri, Json(which): Json<Which>) -> Answer<Receipt> {
    if uri.query().is_some() {
        return Err("name the blocks in the body only, not in a query".into());
    }
    let failed = |why| Problem(StatusCode::INTERNAL_SERVER_ERROR, why);
    let id = common::entropy().map(u128::from_le_bytes).map_err(|error| failed(error.line()))?;
    let tombstone = Tombstone::sign(
        &parts.orders.peers.members.keypair,
        id,
        parts.named(&which)?,
        Clock::unix().0,
    );
    let unknown = parts.unknown_tenant(&tombstone.blocks).await;
    let removed = parts.tables.purge(tombstone.clone()).await.map_err(failed)?;
    parts.bucket.iter().for_each(|bucket| bucket.purged.notify_one());
    let answers = parts.tables.share_with_all().await;
    let buckets = parts.buckets(&answers).await;
    let receipt = parts.receipt(&tombstone, &answers, &buckets, |_, answered| answered);
    let receipt = Receipt {
        blocks_here: Some(removed),
        guest_engines: Some(parts.guest_engines()),
        not_covered: parts.stored_responses(&tombstone.blocks).await.into_iter().collect(),
        warnings: unknown.into_iter().chain(receipt.warnings).collect(),
        ..receipt
    };
    parts.events.publish(Event::PurgeReceipt(receipt.clone()));
    Ok(Json(receipt))
}

/// The receipts of the last thousand purges, as they stand now.
async fn purges(State(parts): Parts) -> Json<Receipts> {
    let answers = parts.tables.share_with_all().await;
    let buckets = parts.buckets(&answers).await;
    let receipt = |(tombstone, confirmed): &(Tombstone, Vec<NodeId>)| {
        parts.receipt(tombstone, &answers, &buckets, |member, _| confirmed.contains(member))
    };
    Json(Receipts {
        purges: parts
            .tables
            .read(|it| it.receipts(1000))
            .await
            .unwrap_or_default()
            .iter()
            .map(receipt)
            .collect(),
    })
}

/// For each tenant with a `max_age` on some node: whether every copy of its blocks ends within that.
async fn retention(State(parts): Parts) -> Json<RetentionReport> {
    let answers = parts.orders.to_all(&Order::List(None)).await;
    let rows = || answered(&answers).flat_map(|(_, done)| &done.rows);
    let there = rows().filter_map(|row| Some((&row.tenant.as_ref()?.0, row.max_age?)));
    let mut limits = BTreeMap::<_, Span>::new();
    for (name, most) in there {
        limits.entry(name).and_modify(|least| *least = most.min(*least)).or_insert(most);
    }
    let tenant = |(name, most): (&String, Span)| {
        let own = || rows().filter(|row| row.tenant.as_ref().is_some_and(|it| it.0 == *name));
        let beyond = own().filter(|row| row.ends.is_none_or(|ends| ends > most));
        TenantRetention {
            tenant: name.clone(),
            max_age_s: seconds(most),
            blocks: own().map(|row| u64::from(row.blocks)).sum(),
            last_ends_s: own().filter_map(|row| row.ends).max().map(seconds),
            violations: beyond.map(|row| u64::from(row.blocks)).sum(),
        }
    };
    let report = RetentionReport {
        tenants: limits.into_iter().map(tenant).collect(),
        nodes: answered(&answers).count(),
        pending: Pending::of(&answers),
        guest_engines: parts.guest_engines(),
    };
    parts.events.publish(Event::RetentionReport(report.clone()));
    Json(report)
}
