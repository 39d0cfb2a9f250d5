//! Frames of uplinks and pipes.

use crate::cases::{Case, value};
use protocol::id::NodeId;
use protocol::wire::relay::{Answer, Call, Request, Service};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        value("relay-request-0-uplink", Request::Uplink),
        value("relay-request-1-connect", Request::Connect(NodeId([7; 32]), Service::Gossip)),
        value("relay-request-2-accept", Request::Accept(9)),
        value("relay-call", Call { number: 9, service: Service::Transfer }),
        value("relay-answer-0-joined", Answer::Joined),
        value("relay-answer-1-no-uplink", Answer::NoUplink),
        value("relay-answer-2-silent", Answer::Silent),
        value("relay-answer-3-busy", Answer::Busy),
    ]
}
