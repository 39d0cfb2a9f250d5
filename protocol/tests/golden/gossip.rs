//! Frames between gossip machines.

use crate::cases::{Case, numbered, value};
use crate::values::{
    ann, batch, bob, buckets, cert, heartbeat, hello, life, runs, snapshot, wanted,
};
use protocol::event::{EventRun, Holder, MemberState, Seq, Suspicion};
use protocol::hash::PrefixHash;
use protocol::id::{EngineId, Target};
use protocol::plan::{Announcement, EngineProfile, Profile, Role, Standby, StandbyState};
use protocol::sketch::{self, Fingerprint, ShortId};
use protocol::summary::{self, Changes, Head, Part};
use protocol::time::Span;
use protocol::wire::gossip::{Direct, Published};
use protocol::wire::state::StateFrame;

pub(crate) fn cases() -> Vec<Case> {
    let mut cases = numbered("gossip-direct", direct());
    // What one exchange carries.
    cases.push(value(
        "gossip-exchange",
        vec![Direct::Probe { nonce: 7 }, Direct::Batches(Vec::new()), Direct::Ack { nonce: 8 }],
    ));
    cases.push(value("gossip-direct-4-want-snapshot-all", Direct::WantSnapshot { origin: None }));
    cases.extend(numbered(
        "gossip-published",
        vec![
            ("heartbeat", Published::Heartbeat(Box::new(heartbeat()))),
            ("admitted", Published::Admitted(Box::new(cert(bob())))),
        ],
    ));
    cases.push(value("summary-changes", changes()));
    cases.push(value("event-payload", runs()));
    let run = |at: usize| runs().swap_remove(at);
    cases.extend(numbered::<EventRun>(
        "event-run",
        vec![("stored", run(0)), ("removed", run(1)), ("cleared", run(2)), ("computing", run(3))],
    ));
    cases.extend(numbered(
        "event-holder",
        vec![
            ("engine", Holder::Engine(EngineId(1))),
            ("dram", Holder::Dram),
            ("nvme", Holder::Nvme),
            ("computing", Holder::Computing(EngineId(1))),
        ],
    ));
    cases
}

fn entry() -> sketch::Entry {
    let prefix = Fingerprint::of(PrefixHash(7), protocol::block::StorageId(3));
    sketch::Entry { prefix, node: ShortId::of(bob()), holder: Holder::Dram }
}

fn changes() -> Changes {
    let (cert, profile) = (cert(ann().node()), Profile::default());
    Changes {
        role: Some(summary::Role { is_gateway: true, hubs: vec![bob()] }),
        members: vec![summary::Description { cert, beat: heartbeat(), profile, version: Some(7) }],
        states: vec![(ann().node(), Some((life(), MemberState::Draining))), (bob(), None)],
        loads: vec![(&heartbeat()).into()],
        sketch: sketch::Changes { added: vec![entry()], removed: vec![entry()] },
        tenants: crate::access::report().used,
    }
}

fn direct() -> Vec<(&'static str, Direct)> {
    let (origin, incarnation) = (ann().node(), life());
    let engine = EngineId(1);
    let profile = Profile {
        labels: vec!["rack=a".into()],
        taints: vec!["batch".into()],
        engines: vec![EngineProfile { engine, role: Role::Prefill, dram_blocks: 4096 }],
        standby: Vec::new(),
    };
    let standby = heartbeat().engines.into_iter().map(|report| Standby {
        report,
        state: StandbyState::Stopped,
        start: Span::secs(40),
    });
    let whole = Profile { standby: standby.collect(), ..profile.clone() };
    let placed = Announcement {
        target: Target { node: bob(), incarnation, engine, dp_rank: 0 },
        cached: 640,
        computed: 100,
        eta: Span::millis(30),
        hashes: vec![PrefixHash(7)],
    };
    let head = Head { author: origin, incarnation, number: 9 };
    vec![
        ("hello", Direct::Hello(Box::new(hello()))),
        ("members", Direct::Members(vec![cert(ann().node()), cert(bob())])),
        ("batches", Direct::Batches(vec![batch()])),
        ("want", Direct::Want { origin, incarnation, from: Seq(298), to: Seq(300) }),
        ("want-snapshot", Direct::WantSnapshot { origin: Some(origin) }),
        ("snapshots", Direct::Snapshots(vec![snapshot()])),
        ("goodbye", Direct::Goodbye { incarnation }),
        ("probe", Direct::Probe { nonce: 0x8877_6655_4433_2211 }),
        ("ack", Direct::Ack { nonce: 0x8877_6655_4433_2211 }),
        ("probe-for", Direct::ProbeFor { subject: bob(), nonce: 250 }),
        ("echo", Direct::Echo(Box::new(heartbeat()))),
        ("heard", Direct::Heard(Box::new(heartbeat()))),
        ("suspects", Direct::Suspects(vec![Suspicion { subject: bob(), incarnation, beat: 251 }])),
        ("want-buckets", Direct::WantBuckets(Box::new(wanted()))),
        ("buckets", Direct::Buckets(Box::new(buckets()))),
        ("state", Direct::State(Box::new(StateFrame::Kept { op: 7 }))),
        ("level", Direct::Level(6)),
        ("profile", Direct::Profile(Box::new(profile))),
        ("placed", Direct::Placed(vec![placed])),
        ("tenants", Direct::Tenants(Box::new(crate::access::report()))),
        ("sketch", Direct::Sketch(Some(vec![entry()]))),
        ("summaries", Direct::Summaries(vec![Part::new(&ann(), head, true, &changes())])),
        ("summaries-digest", Direct::SummariesDigest(summary::digest(&[head]))),
        ("heads", Direct::Heads(vec![head])),
        ("whole-profile", Direct::WholeProfile(Box::new(whole))),
    ]
}
