//! The first step of a placement: each engine that could serve a prompt gets its best plan and cost.

mod needs;
mod standby;
#[cfg(test)]
mod tests;

pub(crate) use needs::Why;

use crate::conversations::Turn;
use crate::cost::{Ask, Backlog, Choice, Decode, Pricing, Speed};
use crate::index::{IndexReader, granules};
use crate::loads::{Loads, Node};
use crate::policy::Policy;
use crate::runs::Board;
use protocol::event::{EngineLoad, INDEX_GRANULE, MemberState};
use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::{NodeId, SessionId, Target};
use protocol::plan::{Estimate, Needs, Placed, Plan, Role};
use protocol::prompt::Refusal;
use protocol::time::{Span, Time};
use std::cmp::Reverse;
use std::sync::Arc;

/// An engine with the role `decode` computes prompts of up to so many new tokens itself.
const SHORT_PROMPT: u32 = 256;

/// A prompt to be placed.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// Digest of its model's routing namespace: only engines with the same one can serve it.
    pub routing: [u8; 32],
    /// Served model name, for the refusal.
    pub model: &'a str,
    /// Names of the prompt's 16-token granules.
    pub prefix: &'a [PrefixHash],
    /// Length of the prompt; at least 1.
    pub tokens: u32,
    /// The client's hint of the answer's length in tokens.
    pub osl: Option<u32>,
    /// The longest answer that it allows.
    pub max_tokens: u32,
    /// The session, when named.
    pub session: Option<&'a SessionId>,
    /// Labels and time targets.
    pub needs: &'a Needs,
    /// The node that asks.
    pub me: NodeId,
    /// Nodes not to choose: those that bounced the request or failed it.
    pub avoid: &'a [NodeId],
    /// Its prefill may run on another engine than its decode.
    pub may_split: bool,
}

/// Where a prompt runs.
#[derive(Clone, PartialEq, Debug)]
pub struct Placement {
    /// The attempt that answers.
    pub placed: Placed,
    /// How long that waits at most for a source that is still computing.
    pub wait: Span,
    /// The attempt that computes the prompt for it, on another node.
    pub prefill: Option<Placed>,
    pub(crate) turn: Turn,
}

impl Placement {
    /// Whether most of the prompt is cached, or was placed before.
    pub fn is_known(&self) -> bool {
        let computes = self.prefill.as_ref().unwrap_or(&self.placed);
        self.turn.repeated >= 0.5 || computes.plan.estimate.computed_tokens <= self.turn.tokens / 2
    }

    /// When an attempt's first token is expected, counted from its arrival.
    pub(crate) fn ttft(estimate: &Estimate) -> Span {
        Span::from_ms(f64::from(estimate.queue_ms.max(estimate.onboard_ms) + estimate.prefill_ms))
    }
}

impl From<Placed> for Placement {
    fn from(placed: Placed) -> Self {
        Self { placed, wait: Span::ZERO, prefill: None, turn: Turn::default() }
    }
}

/// An engine with its best plan.
#[derive(Clone, Debug)]
pub(crate) struct Priced {
    pub(crate) target: Target,
    pub(crate) choice: Choice,
    /// Another engine that computes the prompt, and its plan.
    pub(crate) prefill: Option<(Target, Choice)>,
    /// Why it is left out after all.
    pub(crate) excluded: Option<Why>,
    pub(crate) role: Role,
    /// Tokens of the prompt in its pool, its node's DRAM and NVMe.
    pub(crate) cached: [u32; 3],
    pub(crate) block_tokens: u32,
    /// Its report with what was placed there since.
    pub(crate) load: EngineLoad,
}

/// All engines, priced for one prompt.
#[derive(Debug)]
pub struct Prices<'a> {
    pub(crate) query: Query<'a>,
    pub(crate) policy: Policy,
    pub(crate) loads: &'a Loads,
    /// The prompt's index granules.
    pub(crate) granules: Vec<PrefixHash>,
    pub(crate) turn: Turn,
    /// What a policy chooses from.
    pub(crate) priced: Vec<Priced>,
    /// Those that cannot be chosen; with a plan if they were priced.
    pub(crate) excluded: Vec<(Target, Why, Option<Priced>)>,
}

/// Prices a prompt on every engine of the mesh, and on the likeliest ones of other sites. Equal inputs give equal
/// prices; nothing is changed.
pub fn price<'a>(
    index: &IndexReader,
    loads: &'a Loads,
    query: &Query<'a>,
    policy: Policy,
    now: Time,
) -> Prices<'a> {
    let granules =
        granules(query.prefix.get(..query.tokens as usize / GRANULE).unwrap_or(query.prefix));
    let fits = |node: &Node| {
        node.view.engines.iter().any(|report| needs::exclusion(node, report, query).is_none())
    };
    let (mut nodes, params) = (loads.members().shortlist(fits), &loads.params());
    let board = Board::new(index, loads, query, &granules, &nodes, now);
    for id in board.nodes() {
        if let Some(node) = (!nodes.contains_key(id)).then(|| loads.node(id)).flatten() {
            Arc::make_mut(&mut nodes).insert(*id, node);
        }
    }
    let site = nodes.get(&query.me).map_or("", |node| node.site());
    let doubted = loads.doubted(now);
    let lends = |node: &Node| {
        policy.fetches()
            && matches!(node.view.state, MemberState::Alive | MemberState::Draining)
            && !doubted.contains(&node.view.node)
    };
    let holders =
        nodes.values().map(|node| (board.of(&node.view.node).lendable(), Arc::as_ref(node)));
    let mut holders: Vec<_> = holders.filter(|(tokens, node)| *tokens > 0 && lends(node)).collect();
    holders.sort_by_key(|(tokens, node)| {
        (Reverse(*tokens), node.site() != site, node.view.owed_bytes)
    });
    let turn = loads.conversations().turn(query, &granules, params.osl);
    let ask =
        Ask { tokens: query.tokens, turn, me: query.me, site, now, params, board: &board, holders };

    let (mut open, mut excluded) = (Vec::new(), Vec::new());
    for (node, report) in nodes.values().flat_map(|n| n.view.engines.iter().map(move |e| (n, e))) {
        match needs::exclusion(node, report, query) {
            None => open.push((Arc::as_ref(node), report)),
            Some(why) => excluded.push((node.view.target(report.engine), why, None)),
        }
    }
    // Holders have computed this prompt, so they tell the speed even if the request is bound elsewhere.
    let lenders = ask.holders.iter().flat_map(|(_, node)| &node.view.engines);
    let reports = open.iter().map(|(_, report)| *report).chain(lenders);
    let unmeasured = Speed::best(reports.filter(|report| report.routing == query.routing), params);
    let (osl, answers) = (turn.output, loads.answers());
    let engines: Vec<Pricing<'_>> = open
        .into_iter()
        .map(|(node, report)| {
            let (speed, holding) =
                (Speed::of(report, unmeasured, params), board.of(&node.view.node));
            let (target, observed) =
                (node.view.target(report.engine), node.observed(report.engine));
            let flights = || holding.flights(target);
            let curve = observed.fit.curve(report, speed.decode_ms, unmeasured.decode_ms, now);
            let decode = Decode::new((target, curve, &observed), &turn, &answers, flights(), now);
            let backlog = Backlog::new((node, report), &speed, flights(), now);
            let certain = Backlog::new((node, report), &speed, flights().filter(|it| it.own), now);
            let late_ms = loads.late_ms(&node.view.node, now);
            Pricing {
                ask: &ask,
                osl,
                node,
                report,
                holding,
                speed,
                decode,
                backlog,
                certain,
                late_ms,
            }
        })
        .collect();
    drop(answers);
    let others = Others::new(&engines, query, lends);
    let mut priced: Vec<Priced> = engines.iter().map(|engine| others.best_plan(engine)).collect();
    if turn.home.is_none() {
        price_later_turns(&engines, &mut priced);
    }
    needs::apply(query.needs, &engines, &mut priced);
    let out = priced.extract_if(.., |one| one.excluded.is_some());
    excluded.extend(out.filter_map(|one| Some((one.target, one.excluded?, Some(one)))));
    Prices { query: *query, policy, loads, granules, turn, priced, excluded }
}

/// A new conversation tends to stay where it begins. But it can move later, so that bounds the price.
/// Applied to running conversations too, this moved them for differences that were soon gone.
fn price_later_turns(engines: &[Pricing<'_>], priced: &mut [Priced]) {
    let new_tokens = priced.iter().map(|one| one.choice.terms.computed_tokens).min().unwrap_or(0);
    let turn_ms = |engine: &Pricing<'_>| engine.later_turn_ms(new_tokens);
    let decoding = engines.iter().filter(|it| it.profile().role != Role::Prefill);
    let Some(best) = decoding.min_by(|a, b| turn_ms(a).total_cmp(&turn_ms(b))) else { return };
    for (engine, one) in engines.iter().zip(priced) {
        let (terms, more_ms) = (&mut one.choice.terms, (turn_ms(engine) - turn_ms(best)).max(0.0));
        terms.later_ms = engine.ask.turn.continuing
            * (more_ms * engine.ask.params.later_turns).min(engine.move_ms(best));
        terms.cost_ms += terms.later_ms;
    }
}

/// Engines that could compute the prompt for others, or do so already.
struct Others<'a> {
    /// Where a prefill alone is cheapest; one for each of a few nodes.
    prefills: Vec<(Pricing<'a>, Choice)>,
    /// Where most of the prompt is being computed.
    computing: Option<Pricing<'a>>,
}

impl<'a> Others<'a> {
    fn new(engines: &[Pricing<'a>], query: &Query<'_>, lends: impl Fn(&Node) -> bool) -> Self {
        let able = || engines.iter().filter(|it| lends(it.node) && it.profile().dram_blocks > 0);
        let computing = able().filter_map(|it| Some((it, it.computing()?)));
        let computing = computing.max_by_key(|(_, flight)| (flight.granules, Reverse(flight.done)));
        let willing = able().filter(|it| {
            query.may_split && query.tokens > SHORT_PROMPT && it.profile().role != Role::Decode
        });
        let mut prefills: Vec<_> =
            willing.map(|it| Pricing { osl: 1, ..*it }).map(|it| (it, it.choose())).collect();
        prefills.retain(|(_, choice)| choice.terms.computed_tokens > SHORT_PROMPT);
        prefills.sort_by(|(_, a), (_, b)| a.terms.cost_ms.total_cmp(&b.terms.cost_ms));
        prefills.truncate(4);
        Self { prefills, computing: computing.map(|(it, _)| *it) }
    }

    fn best_plan(&self, engine: &Pricing<'_>) -> Priced {
        let (ask, role, mut choice) = (engine.ask, engine.profile().role, engine.choose());
        if let Some(source) = &self.computing
            && let Some(flight) = source.computing()
            && let Some(awaited) =
                engine.after(source, engine.soon(flight), flight.done.since(ask.now).as_ms())
        {
            choice = choice.or(awaited);
        }
        let split = self.prefills.iter().find_map(|(source, theirs)| {
            let ready_ms = theirs.terms.ttft_ms() - theirs.terms.hop_ms;
            let end = engine.after_prefill(ask.tokens, ask.tokens / INDEX_GRANULE);
            let mut ours = engine.after(source, end, ready_ms)?;
            ours.terms.gpu_ms += theirs.terms.gpu_ms;
            ours.terms.delay_ms += theirs.terms.delay_ms;
            ours.terms.cost_ms += theirs.terms.gpu_ms + theirs.terms.delay_ms;
            Some((ours, (source.target(), theirs.clone())))
        });
        let must = role == Role::Decode && choice.terms.computed_tokens > SHORT_PROMPT;
        let (choice, prefill) = match split {
            Some((ours, theirs)) if must || ours.terms.cost_ms < choice.terms.cost_ms => {
                (ours, Some(theirs))
            }
            _ => (choice, None),
        };
        let (backlog, reported, batch) = (engine.backlog, engine.report.load, engine.decode.now);
        let load = EngineLoad {
            prefill_tokens: (backlog.prefill_ms * engine.speed.prefill / 1e3) as u32,
            running: (batch.answers.round() as u32).saturating_sub(reported.waiting),
            active_blocks: (batch.tokens / f64::from(engine.report.block_tokens.max(1))) as u32,
            ..reported
        };
        let (target, cached, block_tokens) =
            (engine.target(), engine.cached(), engine.report.block_tokens);
        Priced { target, choice, prefill, excluded: None, role, cached, block_tokens, load }
    }
}

impl Prices<'_> {
    /// The second step: the policy chooses. Equal prices and seeds give equal choices. `chosen` is what
    /// an external policy wants; it counts if it is a candidate. Tell [`Loads::placed`] of the result
    /// before the next prompt is priced.
    pub fn place(&self, seed: u64, chosen: Option<Target>) -> Result<Placement, Refusal> {
        let (at, outcome) = self.choose(seed, chosen)?;
        let one = self.priced.get(at).ok_or_else(|| self.refusal())?;
        let placed = |target: Target, choice: &Choice, outcome| {
            let (sources, estimate) = (choice.sources.clone(), choice.terms.estimate());
            Placed { plan: Plan { prefill: target, decode: target, sources, estimate }, outcome }
        };
        let prefill =
            one.prefill.as_ref().map(|(target, choice)| placed(*target, choice, String::new()));
        Ok(Placement {
            placed: placed(one.target, &one.choice, outcome),
            wait: one.choice.wait,
            prefill,
            turn: self.turn,
        })
    }

    /// The winner and why, in words; or why there is none.
    pub(crate) fn choose(
        &self,
        seed: u64,
        chosen: Option<Target>,
    ) -> Result<(usize, String), Refusal> {
        let external = self.priced.iter().position(|one| Some(one.target) == chosen);
        let at = external.or_else(|| self.policy.choose(self, seed));
        let (at, one) =
            at.and_then(|at| Some((at, self.priced.get(at)?))).ok_or_else(|| self.refusal())?;
        let (terms, policy) = (one.choice.terms, external.map_or(self.policy.name(), |_| "python"));
        let mut why = format!(
            "{policy}: {:.1} ms, one of {}; of {} tokens {} local, {} from peers",
            terms.cost_ms,
            self.priced.len(),
            self.query.tokens,
            terms.local_tokens,
            terms.peer_tokens
        );
        why.extend(
            one.prefill.iter().map(|(target, _)| format!("; prefill on {}", target.node.short())),
        );
        Ok((at, why))
    }
}
