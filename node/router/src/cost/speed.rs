//! How fast engines and the paths between nodes are.

use crate::Params;
use crate::loads::{Node, Path};
use protocol::event::EngineReport;
use protocol::id::NodeId;

/// The round trip to another site until it is measured.
const FAR_RTT_MS: f64 = 50.0;
/// Until its bandwidth is measured, so many bytes are taken to cross in one round trip: 21 Mbit/s at 50 ms.
const FAR_WINDOW_BYTES: f64 = 131_072.0;

/// An engine's speed, with what it has not measured filled in.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Speed {
    /// Tokens per second at short context.
    pub(crate) prefill: f64,
    /// Extra nanoseconds per new token and context token.
    pub(crate) attention_ns: f64,
    /// Milliseconds per decode step.
    pub(crate) decode_ms: f64,
}

/// A reported figure, or `default` if it is not a measurement.
fn or(value: f32, default: f64) -> f64 {
    if value.is_finite() && value > 0.0 { f64::from(value) } else { default }
}

impl Speed {
    /// What an unmeasured engine is taken for: the best that any of `reports` measured, else the
    /// defaults.
    pub(crate) fn best<'a>(
        reports: impl Iterator<Item = &'a EngineReport>,
        params: &Params,
    ) -> Self {
        let (mut prefill, mut attention_ns, mut decode) = (0f32, 0f32, f32::INFINITY);
        for load in reports.map(|report| report.load) {
            if load.prefill_rate.is_finite() && load.prefill_rate > prefill {
                (prefill, attention_ns) = (load.prefill_rate, load.attention_ns);
            }
            if load.decode_ms > 0.0 {
                decode = decode.min(load.decode_ms);
            }
        }
        Self {
            prefill: or(prefill, params.prefill_tokens_s),
            attention_ns: or(attention_ns, 0.0),
            decode_ms: or(decode, params.decode_ms),
        }
    }

    /// The speed of an engine.
    pub(crate) fn of(report: &EngineReport, unmeasured: Self, params: &Params) -> Self {
        let load = report.load;
        let decode_ms = or(load.decode_ms, unmeasured.decode_ms);
        match params.assume_prefill_tokens_s {
            Some(prefill) => Self { prefill: prefill.max(1e-3), attention_ns: 0.0, decode_ms },
            None if or(load.prefill_rate, 0.0) == 0.0 => Self { decode_ms, ..unmeasured },
            None => Self {
                prefill: f64::from(load.prefill_rate),
                attention_ns: or(load.attention_ns, 0.0),
                decode_ms,
            },
        }
    }

    /// Milliseconds to compute `new` tokens after `context` others: linear work, and attention of
    /// each new token to all before it.
    pub(crate) fn prefill_ms(&self, new: u32, context: u32) -> f64 {
        let (new, context) = (f64::from(new), f64::from(context));
        let pairs = new * context + new * new / 2.0;
        new / self.prefill * 1e3 + pairs * self.attention_ns * 1e-6
    }
}

/// Speed of the way between two nodes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Way {
    pub(super) rtt_ms: f64,
    pub(super) bytes_s: f64,
}

impl Way {
    fn new(path: Option<Path>, is_far: bool, params: &Params) -> Option<Self> {
        let path = path.unwrap_or(Path { rtt_ms: 0.0, bytes_s: 0.0, reachable: true });
        let rtt_ms = or(path.rtt_ms, if is_far { FAR_RTT_MS } else { params.rtt_ms });
        let most = if is_far { FAR_WINDOW_BYTES / rtt_ms * 1e3 } else { f64::INFINITY };
        let measured = Some(path.bytes_s).filter(|it| it.is_finite() && *it > 0.0);
        let bytes_s = params.assume_bandwidth_bytes_s.or(measured);
        let bytes_s = bytes_s.unwrap_or(params.bandwidth_bytes_s.min(most));
        path.reachable.then_some(Self { rtt_ms, bytes_s })
    }

    /// From here, in `site`, to a node; `None` if there is none.
    pub(super) fn to(node: &Node, site: &str, params: &Params) -> Option<Self> {
        Self::new(node.path, node.site() != site, params)
    }

    /// Only the ways from here are measured. Between two others the worse of both is taken, unless
    /// both lie in one other site.
    pub(super) fn between(
        from: &Node,
        to: &Node,
        (me, site): (NodeId, &str),
        params: &Params,
    ) -> Option<Self> {
        if to.view.node == me {
            return Self::to(from, site, params);
        }
        if from.view.node == me {
            return Self::to(to, site, params);
        }
        let (a, b) = (Self::to(from, site, params)?, Self::to(to, site, params)?);
        if from.site() == to.site() && from.site() != site {
            return Self::new(None, false, params);
        }
        Some(Self { rtt_ms: a.rtt_ms.max(b.rtt_ms), bytes_s: a.bytes_s.min(b.bytes_s) })
    }

    /// Milliseconds until so many bytes have been asked for and sent.
    pub(super) fn ms(&self, bytes: f64) -> f64 {
        self.rtt_ms + bytes / self.bytes_s.max(1.0) * 1e3
    }
}
