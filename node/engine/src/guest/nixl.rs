//! Handoffs between the NixlConnectors of two vLLMs.

use protocol::prompt::{HeldBlocks, Nixl};
use protocol::trust::UnixTime;
use serde_json::{Map, Value};
use std::time::{Duration, Instant, SystemTime};

/// Seconds for which vLLM holds blocks that nobody reads.
pub(super) const LEASE_S: u64 = 30;
/// A read must begin within so many seconds. The rest of the lease is for the read and for clocks that differ.
const READ_WITHIN_S: u64 = 15;
/// After a failed read, the engine takes no part in handoffs by NIXL for so long.
const PAUSE: Duration = Duration::from_secs(60);

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Blocks that the engine has just begun to hold.
pub(super) fn held(params: &Value) -> HeldBlocks {
    HeldBlocks { params: params.to_string(), until: UnixTime(now() + READ_WITHIN_S) }
}

/// One job's part in a handoff.
pub(super) struct Handoff {
    /// What goes into the request's `kv_transfer_params`.
    pub(super) params: Map<String, Value>,
    /// For a read, the last second in which it may begin.
    until: Option<u64>,
}

impl Handoff {
    /// `None` for blocks that are no longer safe to read.
    pub(super) fn new(part: &Nixl) -> Option<Self> {
        let Nixl::Read(blocks) = part else {
            return Some(Self {
                params: Map::from_iter([("do_remote_decode".into(), true.into())]),
                until: None,
            });
        };
        let until = blocks.until.0.min(now() + READ_WITHIN_S);
        let mut params: Map<String, Value> = serde_json::from_str(&blocks.params).ok()?;
        // The request may wait in the engine, so the connector checks this again.
        params.insert("dynamo_node_until".into(), until.into());
        (now() < until).then_some(Self { params, until: Some(until) })
    }

    pub(super) fn reads(&self) -> bool {
        self.until.is_some()
    }

    /// Whether the engine has read the blocks, if its first token has just come.
    pub(super) fn has_read(&self) -> bool {
        self.until.is_some_and(|until| now() < until)
    }

    /// The longest wait for a read's first token. NIXL can wait for ever for a holder that hangs.
    pub(super) fn patience(&self) -> Option<Duration> {
        self.until.map(|until| {
            Duration::from_secs((until + LEASE_S - READ_WITHIN_S).saturating_sub(now()))
        })
    }
}

/// The handoffs of one engine.
#[derive(Default)]
pub(super) struct Handoffs {
    pub(super) held: u64,
    pub(super) read: u64,
    /// Reads that were late or failed, so that the prompt was computed.
    pub(super) computed: u64,
    failure: Option<(Instant, String)>,
}

impl Handoffs {
    pub(super) fn fail(&mut self, why: String) {
        self.computed += 1;
        self.failure = Some((Instant::now(), why));
    }

    /// Why it takes no part for now.
    pub(super) fn warning(&self) -> Option<String> {
        let (_, why) = self.failure.as_ref().filter(|(at, _)| at.elapsed() < PAUSE)?;
        Some(format!(
            "a handoff by NIXL failed ({why}), so blocks go through DRAM for a minute; if the other engine \
             was well, check that both run one vLLM version and reach each other's engine.server.nixl"
        ))
    }
}
