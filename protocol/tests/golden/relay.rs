//! Frames of uplinks and pipes.

use crate::cases::{Case, value};
use protocol::id::NodeId;
use protocol::wire::relay::{Answer, Call, Request, Service};

pub(crate) fn cases() -> Vec<Case> {
    let address = ([203, 0, 113, 7], 7600).into();
    vec![
        value("relay-request-0-uplink", Request::Uplink),
        value("relay-request-1-connect", Request::Connect(NodeId([7; 32]), Service::Gossip)),
        value("relay-request-2-accept", Request::Accept(9)),
        value("relay-request-3-deliver", Request::Deliver(Service::Gossip)),
        value("relay-request-4-meet", Request::Meet(NodeId([7; 32]))),
        value("relay-call-0-pipe", Call::Pipe(9, Service::Transfer)),
        value("relay-call-1-meet", Call::Meet(NodeId([7; 32]), address)),
        value("relay-answer-0-joined", Answer::Joined),
        value("relay-answer-1-no-uplink", Answer::NoUplink),
        value("relay-answer-2-silent", Answer::Silent),
        value("relay-answer-3-busy", Answer::Busy),
        value("relay-answer-4-at", Answer::At(address)),
    ]
}
