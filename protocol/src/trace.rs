//! What traces of a request need from other nodes. Since wire version 7.

use crate::id::NodeId;
use crate::time::Span;
use serde::{Deserialize, Serialize};
use std::fmt;

/// W3C's `traceparent`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TraceParent {
    /// The trace's id.
    pub trace: u128,
    /// The id of the caller's span.
    pub span: u64,
    /// Whether the caller records the trace.
    pub sampled: bool,
}

impl TraceParent {
    /// `None` for a header that is not valid, which the standard says to ignore.
    pub fn parse(header: &str) -> Option<Self> {
        let mut parts = header.trim().split('-');
        let mut number = |digits| {
            let is_hex =
                |it: &&str| it.len() == digits && it.bytes().all(|it| it.is_ascii_hexdigit());
            u128::from_str_radix(parts.next().filter(is_hex)?, 16).ok()
        };
        let (version, trace, span, flags) =
            (number(2)?, number(32)?, number(16)? as u64, number(2)?);
        // Later versions may have more parts.
        let is_valid =
            version != 0xff && trace != 0 && span != 0 && (version > 0 || parts.next().is_none());
        is_valid.then_some(Self { trace, span, sampled: flags & 1 == 1 })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// The time in which a serving node fetched blocks of a prompt from one source.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Fetch {
    /// A member, or [`crate::kv::BUCKET`].
    pub from: NodeId,
    /// Since the attempt arrived.
    pub began: Span,
    /// The same.
    pub ended: Span,
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_header_is_kept_as_it_came_and_invalid_ones_are_ignored() {
        assert_eq!(TraceParent::parse(HEADER).unwrap().to_string(), HEADER);
        assert!(TraceParent::parse(&format!("01{}-more", &HEADER[2..])).is_some());
        let zero = HEADER.replace("b7ad6b7169203331", "0000000000000000");
        for wrong in [
            &HEADER[1..],
            &HEADER[..52],
            &format!("{HEADER}-more"),
            &HEADER.replace("0af", "+af"),
            &zero,
        ] {
            assert_eq!(TraceParent::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn fuzz_headers() {
        bolero::check!().with_type().for_each(|(at, text): &(u8, String)| {
            let (before, after) = HEADER.split_at(usize::from(*at) % HEADER.len());
            let parent = TraceParent::parse(&format!(
                "{before}{text}{}",
                after.get(text.len()..).unwrap_or("")
            ));
            assert!(parent.is_none_or(|it| TraceParent::parse(&it.to_string()) == parent));
        });
    }
}
