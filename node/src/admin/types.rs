//! The JSON of the admin routes. Clients also read it from older nodes, so fields may be missing.

use protocol::block::Tier;
use protocol::id::{NodeId, SessionId, TenantId};
use protocol::kv::{Blocks, Tombstone};
use protocol::plan::Role;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

pub(crate) fn tier_name(tier: Tier) -> &'static str {
    match tier {
        Tier::Engine(_) => "gpu",
        Tier::Dram => "dram",
        Tier::Nvme => "nvme",
    }
}

/// The names of [`protocol::block::BlockClass`], in order.
pub(crate) const CLASSES: [&str; 5] = ["system", "tools", "context", "reasoning", "output"];

/// Declares responses: structs whose fields are all visible and have defaults.
macro_rules! responses {
    ($($(#[$about:meta])* struct $name:ident { $($(#[$attribute:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$about])*
        #[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
        #[cfg_attr(test, derive(schemars::JsonSchema))]
        #[serde(default)]
        pub(crate) struct $name { $($(#[$attribute])* pub(crate) $field: $kind,)* }
    )*};
}

mod requests;
pub(crate) mod view;

pub(crate) use requests::{KeyRequest, KeyRole, Named, TenantRequest, TokenRequest, Which};

responses! {
    struct Status {
        cluster: String,
        #[serde(rename = "self")]
        id: String,
        alone: bool,
        warnings: Vec<String>,
        wire: Option<Wire>,
        nodes: Vec<Member>,
        engines: Vec<Engine>,
        /// Those that did not start.
        failed_engines: Vec<Engine>,
        drain: Option<Remaining>,
        nvme: Option<Nvme>,
        bucket: Option<Bucket>,
        records: Option<Records>,
        index: Index,
        jobs: Vec<Job>,
    }

    struct Reloaded {
        /// Changed keys.
        applied: Vec<String>,
        need_restart: Vec<String>,
        /// Names of engines.
        starting: Vec<String>,
        stopping: Vec<String>,
    }

    struct Wire {
        version: u16,
        min: u16,
        level: u16,
    }

    struct Member {
        id: String,
        state: String,
        http: String,
        address: Option<String>,
        wire: Option<u16>,
        site: String,
        /// How it is heard: `mesh`, `link` for one of the few connections between sites, or `none` for summaries only.
        peering: String,
        /// It tells the other sites of its own.
        gateway: bool,
        /// The members through which other sites reach it if they cannot dial it.
        hubs: Vec<String>,
        labels: Vec<String>,
        taints: Vec<String>,
        incarnation: u64,
        path: Option<Path>,
        engines: Vec<MemberEngine>,
        standby: Vec<Standby>,
        blocks: BlockCounts,
    }

    /// An engine that is not running and that a request for its model would start.
    struct Standby {
        name: String,
        model: String,
        state: String,
        /// How long its last start took.
        start_ms: f64,
    }

    /// How a member is reached from here.
    struct Path {
        /// `quic`, `tls-tcp` where UDP does not get through, `relay` if it cannot be dialled, or `punched`
        /// for QUIC through a hole in its router.
        via: Option<String>,
        /// The member that relays; this node itself if it has that one's uplink.
        relay: Option<String>,
        /// The last attempt to connect has failed, so it gets no requests.
        no_path: bool,
        rtt_ms: Option<f64>,
        bandwidth_mb_s: Option<f64>,
        failures: u64,
        corrupt: u64,
        quarantined_ms: Option<u64>,
        /// Known after the first large fetch.
        blocks: Option<BlockPath>,
    }

    /// How large fetches from a member go.
    struct BlockPath {
        /// `rdma`, `plain-tcp`, `encrypted-tcp`, or as requests do.
        via: String,
        address: Option<String>,
        connections: usize,
        /// Why that is slower than configured, with the remedy.
        why: Option<String>,
    }

    struct Diagnosis {
        /// No check has a remedy.
        ok: bool,
        checks: Vec<Check>,
    }

    /// One line of `doctor`.
    struct Check {
        name: String,
        ok: bool,
        found: String,
        remedy: Option<String>,
    }

    struct MemberEngine {
        name: String,
        /// `auto`, `prefill` or `decode`.
        #[cfg_attr(test, schemars(with = "String"))]
        role: Role,
        model: String,
        load: Load,
    }

    struct Load {
        running: u32,
        waiting: u32,
        seats: u32,
        prefill_tokens: u32,
        active_blocks: u32,
        total_blocks: u32,
        /// These two are the member's own figures, and `null` if they are not finite.
        prefill_tokens_s: Option<f32>,
        decode_ms: Option<f32>,
    }

    struct BlockCounts {
        gpu: u64,
        dram: u64,
        nvme: u64,
    }

    /// An engine of the node that was asked.
    struct Engine {
        /// What its kind adds.
        #[serde(flatten)]
        details: Map<String, Value>,
        warnings: Vec<String>,
        name: String,
        state: String,
        deaths: u64,
        last_failure: Option<String>,
    }

    /// The requests that a draining node waits for.
    struct Remaining {
        running: u64,
        relaying: u64,
    }

    struct Nvme {
        state: String,
        reason: Option<String>,
        io: String,
        slots: u32,
        blocks: u32,
        bytes: u64,
        limit_bytes: u64,
        index_bytes: u64,
        quarantines: u64,
    }

    struct Bucket {
        folder: String,
        failure: Option<String>,
        latency_ms: f64,
        blocks: BTreeMap<String, u64>,
    }

    struct Records {
        #[serde(flatten)]
        all: RecordCounts,
        kinds: BTreeMap<String, RecordCounts>,
    }

    struct RecordCounts {
        records: u64,
        deletions: u64,
        bytes: u64,
    }

    struct Index {
        entries: u64,
        bytes: u64,
        /// For how long it has lacked changes that a living member is known to have made.
        lag_ms: u64,
    }

    /// A background job.
    struct Job {
        name: String,
        restarts: u32,
    }

    struct Ticket {
        ticket: String,
    }

    struct Token {
        token: String,
        serial: String,
    }

    /// The result of a change of access.
    struct Changed {
        /// The member, token, key or tenant.
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<String>,
        /// A new API key. It is kept nowhere.
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<String>,
        confirmed: Vec<String>,
        pending: Vec<Pending>,
        warnings: Vec<String>,
    }

    struct NodeList {
        nodes: Vec<NodeRow>,
    }

    struct NodeRow {
        id: String,
        /// As in `status`, or `expired` or `removed`.
        state: String,
        issuer: bool,
        address: Option<String>,
    }

    struct TokenList {
        tokens: Vec<TokenRow>,
    }

    struct TokenRow {
        serial: String,
        /// `valid`, `revoked`, `expired` or `used up`.
        state: String,
        expires: String,
        uses: u32,
        issuer: bool,
        admitted: Vec<String>,
    }

    struct KeyList {
        keys: Vec<KeyRow>,
    }

    struct KeyRow {
        id: String,
        /// `valid`, `revoked` or `expired`.
        state: String,
        role: String,
        tenant: Option<String>,
        name: String,
        expires: Option<String>,
        models: Vec<String>,
        /// `cluster`, or `file` for the key file of the node that was asked.
        source: String,
    }

    struct TenantList {
        tenants: Vec<TenantRow>,
    }

    /// Each setting that is made is a further field, as in the flags of `tenants set`.
    struct TenantRow {
        name: String,
        /// Only if it is bound to some.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        sites: Vec<String>,
        #[serde(flatten)]
        settings: BTreeMap<String, i64>,
    }

    /// A member that gave no answer.
    struct Pending {
        node: String,
        reason: String,
    }

    /// The blocks that an order was about.
    struct Selection {
        #[serde(skip_serializing_if = "Option::is_none")]
        #[cfg_attr(test, schemars(with = "Option<String>"))]
        tenant: Option<TenantId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[cfg_attr(test, schemars(with = "Option<String>"))]
        session: Option<SessionId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        prefix: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        producer: Option<String>,
    }

    struct BlockList {
        rows: Vec<BlockRow>,
        blocks_left_out: u64,
        pending: Vec<Pending>,
    }

    struct BlockRow {
        node: String,
        tier: String,
        tenant: Option<String>,
        session: Option<String>,
        class: String,
        blocks: u32,
        tokens: u32,
        prefix: String,
        priority: Option<i32>,
        pinned: u32,
        pin_s: Option<u64>,
        ends_s: Option<u64>,
    }

    /// The result of `pin` or `unpin`.
    struct Pinned {
        of: Selection,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl_s: Option<u64>,
        blocks: u64,
        over_budget: u64,
        pending: Vec<Pending>,
    }

    struct Purge {
        id: String,
        of: Selection,
        ordered: String,
        by: String,
    }

    /// The optional fields are only in the answer to the order itself.
    struct Receipt {
        #[serde(flatten)]
        purge: Purge,
        #[serde(skip_serializing_if = "Option::is_none")]
        blocks_here: Option<u64>,
        confirmed: Vec<String>,
        pending: Vec<Pending>,
        /// `pending` until no member's bucket has any of its objects, then `confirmed`.
        #[serde(skip_serializing_if = "Option::is_none")]
        bucket: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        guest_engines: Option<Vec<String>>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        not_covered: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<String>,
    }

    struct Receipts {
        purges: Vec<Receipt>,
    }

    struct RetentionReport {
        tenants: Vec<TenantRetention>,
        nodes: usize,
        pending: Vec<Pending>,
        /// Nodes with an engine that keeps a cache of its own, which no purge and no `max_age` reaches.
        guest_engines: Vec<String>,
    }

    struct TenantRetention {
        tenant: String,
        max_age_s: u64,
        blocks: u64,
        last_ends_s: Option<u64>,
        violations: u64,
    }

    struct UsageReport {
        usage: Vec<UsageRow>,
        /// So many members are pending that they may have all copies of some counts.
        incomplete: bool,
        pending: Vec<Pending>,
    }

    struct UsageRow {
        day: String,
        tenant: String,
        key: String,
        /// Empty for what an older release has counted.
        #[serde(skip_serializing_if = "Option::is_none")]
        model: Option<String>,
        requests: u64,
        prompt_tokens: u64,
        cached_tokens: u64,
        computed_tokens: u64,
        generated_tokens: u64,
    }
}

impl Pending {
    pub(crate) fn of<'a, T: 'a>(
        answers: impl IntoIterator<Item = &'a (NodeId, Result<T, String>)>,
    ) -> Vec<Self> {
        let failed =
            answers.into_iter().filter_map(|(node, answer)| Some((node, answer.as_ref().err()?)));
        failed.map(|(node, why)| Self { node: node.to_string(), reason: why.clone() }).collect()
    }
}

impl From<&Blocks> for Selection {
    fn from(blocks: &Blocks) -> Self {
        let of = |tenant: &TenantId| Self { tenant: Some(tenant.clone()), ..Self::default() };
        match blocks {
            Blocks::Tenant(tenant) => of(tenant),
            Blocks::Session(tenant, session) => {
                Self { session: Some(session.clone()), ..of(tenant) }
            }
            Blocks::Prefix(tenant, prefix) => {
                Self { prefix: Some(prefix.to_string()), ..of(tenant) }
            }
            Blocks::Producer(node) => Self { producer: Some(node.to_string()), ..Self::default() },
        }
    }
}

impl From<&Tombstone> for Purge {
    fn from(it: &Tombstone) -> Self {
        let ordered = audit::time(it.unix.saturating_mul(1000));
        Self {
            id: format!("{:032x}", it.id),
            of: (&it.blocks).into(),
            ordered,
            by: it.by.to_string(),
        }
    }
}

impl UsageReport {
    const COLUMNS: [&str; 8] = [
        "day",
        "tenant",
        "key",
        "requests",
        "prompt_tokens",
        "cached_tokens",
        "computed_tokens",
        "generated_tokens",
    ];

    pub(crate) fn columns(&self) -> Vec<&str> {
        let model = self.usage.iter().any(|it| it.model.is_some()).then_some("model");
        Self::COLUMNS.into_iter().chain(model).collect()
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = Vec<String>> {
        self.usage.iter().map(|it| {
            let counts = [
                it.requests,
                it.prompt_tokens,
                it.cached_tokens,
                it.computed_tokens,
                it.generated_tokens,
            ];
            [&it.day, &it.tenant, &it.key]
                .into_iter()
                .cloned()
                .chain(counts.map(|count| count.to_string()))
                .chain(it.model.clone())
                .collect()
        })
    }

    /// A spreadsheet would take a leading `-` for a formula.
    pub(crate) fn csv(&self) -> String {
        let plain = |mut cell: String| {
            if cell.starts_with(['-', '=', '+', '@']) {
                cell.insert(0, '\'');
            }
            if cell.contains([',', '"', '\n', '\r']) {
                format!("\"{}\"", cell.replace('"', "\"\""))
            } else {
                cell
            }
        };
        let rows = self.rows().map(|row| row.into_iter().map(plain).collect::<Vec<_>>().join(","));
        [self.columns().join(",")].into_iter().chain(rows).collect::<Vec<_>>().join("\n")
    }
}

impl Engine {
    /// How its connector copies blocks, once that is measured.
    pub(crate) fn copier(&self) -> Option<String> {
        let copier = &self.details.get("connector")?["copier"];
        let (path, speed) = copier["path"].as_str().zip(copier["gb_s"].as_f64())?;
        (speed > 0.0).then(|| format!("copies by {path} at {speed} GB/s"))
    }
}
