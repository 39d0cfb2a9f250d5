//! Frames of bulk connections.

use crate::cases::{Case, value};
use crate::values::{hello, signed_digest};
use protocol::wire::blocks::{BlockHead, BlocksRequest};
use protocol::wire::bulk::{
    BatchAnswer, BatchRequest, Choice, PROBE, QueuePair, RdmaAnswer, RdmaPort, Terms,
};

pub(crate) fn cases() -> Vec<Case> {
    let port = RdmaPort { gid: [0x61; 16], lid: Some(300), mtu: 4096 };
    let queue = QueuePair { port, number: 17, first_packet: 0x12_3456 };
    let terms = Terms { plain: true, ports: Ok(vec![port]), clock_ms: 1_790_000_000_123 };
    let heads =
        vec![BlockHead::present(signed_digest(), 1 << 20, Vec::new(), 7), BlockHead::Absent];
    let blocks = BlocksRequest { keys: vec![PROBE], within_ms: 2000 };
    vec![
        value("bulk-terms", (hello(), terms)),
        value("bulk-choice", (hello(), Choice { plain: false, rdma: Some((queue, 1)) })),
        value("bulk-rdma-answer", RdmaAnswer::Ok(queue)),
        value("bulk-rdma-refusal", RdmaAnswer::Err("no card".into())),
        value("bulk-request", BatchRequest { blocks, rdma: true }),
        value("bulk-answer", BatchAnswer { heads, rdma: false }),
    ]
}
