//! Which engines a prompt cannot or should not go to.

use super::{Priced, Prices, Query};
use crate::cost::Pricing;
use crate::loads::Node;
use protocol::event::{EngineReport, MemberState};
use protocol::plan::{Needs, Role};
use protocol::prompt::Refusal;

/// Why an engine is no candidate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Why {
    Model,
    Site,
    Label,
    Taint,
    State(MemberState),
    Unreachable,
    Avoided,
    Context(u32),
    Role,
    Slow,
}

impl Why {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Model => "serves another model",
            Self::Site => "is outside the tenant's sites",
            Self::Label => "lacks a required label",
            Self::Taint => "has a taint that the request does not name",
            Self::State(MemberState::Suspect) => "not heard lately",
            Self::State(MemberState::Draining) => "draining",
            Self::State(MemberState::Left) => "left",
            Self::State(_) => "dead",
            Self::Unreachable => "no path from here",
            Self::Avoided => "was tried already",
            Self::Context(_) => "prompt exceeds its context",
            Self::Role => "only prefills",
            Self::Slow => "would miss the TTFT or ITL target",
        }
    }
}

/// A node's site is its label `site=NAME`.
fn has(node: &Node, label: &str) -> bool {
    let profile = &node.view.profile;
    label.strip_prefix("site=") == Some(node.site())
        || profile.labels.iter().chain(&profile.taints).any(|it| it == label)
}

/// Why an engine need not be priced.
pub(super) fn exclusion(node: &Node, report: &EngineReport, query: &Query<'_>) -> Option<Why> {
    let Needs { require, prefer, sites, .. } = query.needs;
    let named = |taint| require.contains(taint) || prefer.get(taint).is_some_and(|it| *it > 0.0);
    let reasons = [
        (report.routing != query.routing, Why::Model),
        (!protocol::site::allows(sites, node.site()), Why::Site),
        (!require.iter().all(|label| has(node, label)), Why::Label),
        (!node.view.profile.taints.iter().all(named), Why::Taint),
        (node.view.state != MemberState::Alive, Why::State(node.view.state)),
        (node.view.node != query.me && !node.reachable(), Why::Unreachable),
        (query.avoid.contains(&node.view.node), Why::Avoided),
        // The answer needs at least one token of room; an engine that reports 0 did not say.
        (report.context != 0 && query.tokens >= report.context, Why::Context(report.context)),
    ];
    reasons.into_iter().find_map(|(holds, why)| holds.then_some(why))
}

/// Applies preferred labels, and leaves out engines for their role or their speed while others remain.
pub(super) fn apply(needs: &Needs, engines: &[Pricing<'_>], priced: &mut [Priced]) {
    let decodes = priced.iter().any(|one| one.role != Role::Prefill);
    for (engine, one) in engines.iter().zip(&mut *priced) {
        for (_, share) in needs.prefer.iter().filter(|(label, _)| has(engine.node, label)) {
            one.choice.terms.cost_ms *= 1.0 - share;
        }
        let slow = needs.ttft_ms.is_some_and(|most| one.choice.terms.ttft_ms() > most)
            || needs.itl_ms.is_some_and(|most| one.choice.terms.itl_ms > most);
        one.excluded = (decodes && one.role == Role::Prefill)
            .then_some(Why::Role)
            .or(slow.then_some(Why::Slow));
    }
    if !needs.refuse && priced.iter().all(|one| one.excluded.is_some()) {
        for one in priced {
            // Who asks for an early first token gets the earliest.
            if one.excluded.take_if(|why| *why == Why::Slow).is_some() && needs.itl_ms.is_none() {
                one.choice.terms.cost_ms = one.choice.terms.ttft_ms();
            }
        }
    }
}

impl Prices<'_> {
    /// Why there is no candidate.
    pub(super) fn refusal(&self) -> Refusal {
        let reasons = || {
            self.excluded
                .iter()
                .map(|(_, why, _)| *why)
                .filter(|why| !matches!(why, Why::Model | Why::Site))
        };
        let limit = |why| if let Why::Context(limit) = why { Some(limit) } else { None };
        let (model, tokens) = (self.query.model, self.query.tokens);
        if reasons().any(|why| why == Why::Slow) {
            let needs = self.query.needs;
            let targets = [("TTFT", needs.ttft_ms), ("ITL", needs.itl_ms)];
            let targets =
                targets.iter().filter_map(|(name, ms)| Some(format!("{name} {} ms", (*ms)?)));
            Refusal::TooSlow(format!(
                "no engine is expected to meet the targets of the request's SLO class ({}); retry later, or choose another nvext.router.class",
                targets.collect::<Vec<_>>().join(", ")
            ))
        } else if let Some(limit) = reasons().filter_map(limit).max() {
            Refusal::TooLong { tokens, limit }
        } else if reasons().next().is_some()
            && reasons().all(|why| matches!(why, Why::Label | Why::Taint))
        {
            let sites = &self.query.needs.sites;
            let within = if sites.is_empty() {
                String::new()
            } else {
                format!(" in this tenant's sites {sites:?}")
            };
            Refusal::Unsupported(format!(
                "every node that serves {model}{within} lacks one of the required labels {:?}, or has a taint that the request does not name; `dynamo-node status --json` lists them",
                self.query.needs.require
            ))
        } else {
            Refusal::NoTarget { model: model.to_owned() }
        }
    }
}
