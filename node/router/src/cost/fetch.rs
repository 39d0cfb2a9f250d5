//! Which blocks a target would fetch, and from whom.

use super::{BETTER_MS, Choice, Local, Pricing, Way};
use crate::loads::Node;
use protocol::event::{Holder, INDEX_GRANULE};
use protocol::id::NodeId;
use protocol::plan::Source;
use protocol::time::Span;

/// Most holders considered as sources for one target: those with the longest runs.
const MAX_PEERS: usize = 16;
/// A stretch is striped over at most so many holders, each of which sends at least so many bytes.
const STRIPES_MAX: usize = 4;
const STRIPE_BYTES: f64 = 32e6;
/// From a block's sealing until a waiting node has heard of it and asks: a batch of events, and a look.
const HANDOFF_MS: f64 = 60.0;
/// A handoff is waited for so many times its estimate, and so much longer.
const HANDOFF_WITHIN: (f64, f64) = (3.0, 1_000.0);

/// A holder that a target could fetch from.
struct Peer {
    node: NodeId,
    /// Usable tokens of the prompt that it has, in DRAM or on NVMe.
    tokens: u32,
    /// … in DRAM. What lies beyond is read into its DRAM first, then sent.
    dram: u32,
    way: Way,
    /// Bytes it owes others, plus what this plan takes from it.
    owed: f64,
    /// Milliseconds of reading that this plan asks of its NVMe.
    reads_ms: f64,
}

impl Peer {
    /// When it has sent `bytes` more, with `read_ms` more of reading before.
    fn finish_ms(&self, bytes: f64, read_ms: f64) -> f64 {
        self.reads_ms + read_ms + self.way.ms(self.owed + bytes)
    }
}

/// A stretch of the prompt and the number of the peer it comes from.
struct Stretch {
    peer: usize,
    start: u32,
    end: u32,
}

impl Pricing<'_> {
    fn way_from(&self, node: &Node) -> Option<Way> {
        Way::between(node, self.node, (self.ask.me, self.ask.site), self.ask.params)
    }

    /// Milliseconds that a peer must read from NVMe to send the stretch from `start` to `end`.
    fn reads_of(&self, peer: &Peer, start: u32, end: u32) -> f64 {
        self.read_ms(end.saturating_sub(start.max(peer.dram)))
    }

    /// Holders in DRAM or on NVMe beyond what the target has.
    fn peers(&self, beyond: u32) -> Vec<Peer> {
        let longer =
            self.ask.holders.iter().take_while(|(tokens, _)| self.usable(*tokens) > beyond);
        let peer = |(_, node): &(u32, &Node)| {
            let (holding, storage) = (self.ask.board.of(&node.view.node), self.report.storage);
            let dram = self.usable(holding.run(node, Holder::Dram, storage));
            let tokens = dram.max(self.usable(holding.run(node, Holder::Nvme, storage)));
            let useful = tokens > beyond && node.view.node != self.node.view.node;
            let (way, owed) = (useful.then(|| self.way_from(node))??, node.view.owed_bytes as f64);
            Some(Peer { node: node.view.node, tokens, dram, way, owed, reads_ms: 0.0 })
        };
        longer.filter_map(peer).take(MAX_PEERS).collect()
    }

    /// The best split with blocks that peers have now.
    pub(super) fn with_peers(&self, local: Local) -> Choice {
        let mut best = self.price(local, local.tokens, 0.0);
        let mut peers = self.peers(local.tokens);
        let mut ends: Vec<u32> = peers.iter().flat_map(|peer| [peer.dram, peer.tokens]).collect();
        ends.retain(|end| *end > local.tokens);
        ends.sort_unstable();
        ends.dedup();
        let (mut taken, mut used, mut peers_ms) = (Vec::new(), 0, 0f64);
        let mut start = local.tokens;
        for end in ends {
            let bytes = f64::from(end - start) * self.bytes_per_token();
            // A longer prefix need not have a checkpoint there.
            let has = |peer: &Peer| match self.report.storage.has_checkpoints() {
                true => [peer.dram, peer.tokens].contains(&end),
                false => peer.tokens >= end,
            };
            let reach = peers.iter_mut().enumerate().filter(|(_, peer)| has(peer));
            let finish = |peer: &Peer| peer.finish_ms(bytes, self.reads_of(peer, start, end));
            let quickest = reach.min_by(|(_, a), (_, b)| finish(a).total_cmp(&finish(b)));
            let Some((number, peer)) = quickest else {
                break;
            };
            peers_ms = peers_ms.max(finish(peer));
            peer.reads_ms += self.reads_of(peer, start, end);
            peer.owed += bytes;
            taken.push(Stretch { peer: number, start, end });
            let choice = self.price(local, end, peers_ms);
            if choice.terms.cost_ms < best.terms.cost_ms - BETTER_MS {
                (best, used) = (choice, taken.len());
            }
            start = end;
        }
        taken.truncate(used);
        best.sources = self.sources(&taken, &peers, best.terms.queue_ms);
        best
    }

    /// Milliseconds to fetch so many `tokens` of the prompt's first `end` once another engine has computed
    /// them. `None` if they cannot pass through both DRAM tiers within one site.
    pub(super) fn fetch_ms(&self, source: &Pricing<'_>, end: u32, tokens: u32) -> Option<f64> {
        // A node lends at most half of its DRAM.
        let fits = |it: &Pricing<'_>| it.profile().dram_blocks / 2 >= end / self.block();
        let possible = source.node.view.node != self.node.view.node
            && source.node.site() == self.node.site()
            && source.report.storage == self.report.storage
            && fits(self)
            && fits(source);
        let way = possible.then(|| self.way_from(source.node))??;
        Some(way.ms(f64::from(tokens) * self.bytes_per_token()))
    }

    /// The split at token `end`, whose blocks another engine has computed in `ready_ms`. They are fetched
    /// as they come.
    pub(crate) fn after(&self, source: &Pricing<'_>, end: u32, ready_ms: f64) -> Option<Choice> {
        let [local, ..] = self.locals();
        let tokens = end.checked_sub(local.tokens).filter(|tokens| *tokens > 0)?;
        let (sent_ms, rtt_ms) =
            (self.fetch_ms(source, end, tokens)?, self.fetch_ms(source, end, 0)?);
        let mut choice = self.price(local, end, HANDOFF_MS + sent_ms.max(ready_ms + rtt_ms));
        let (node, queue_ms) = (source.node.view.node, choice.terms.queue_ms);
        choice.sources = vec![self.source(node, local.tokens, end, end, queue_ms)];
        choice.wait = Span::from_ms(choice.terms.onboard_ms * HANDOFF_WITHIN.0 + HANDOFF_WITHIN.1);
        Some(choice)
    }

    /// A holder is exact to the block, the index to [`INDEX_GRANULE`]: the holder of the last known
    /// granule is also asked for the blocks of the next one; those it lacks it answers at once.
    fn beyond(&self, known: u32) -> u32 {
        if self.report.storage.has_checkpoints() {
            return known;
        }
        let block = self.block();
        let whole = self.ask.tokens.saturating_sub(1) / block * block;
        known.saturating_add(INDEX_GRANULE).saturating_sub(block).min(whole).max(known)
    }

    /// A stretch from one peer, in a plan whose stretches end at `known`.
    fn source(&self, node: NodeId, start: u32, end: u32, known: u32, queue_ms: f64) -> Source {
        let (params, recompute) = (self.ask.params, self.speed.prefill_ms(end - start, start));
        let allowed = (recompute * params.deadline_margin).max(params.deadline_min_ms) + queue_ms;
        let end = if end == known { self.beyond(known) } else { end };
        Source { node, start, end, deadline: Span::from_ms(allowed) }
    }

    /// Divides a large stretch between its holder and others that have it in DRAM and can send their part no later
    /// than that one all of it. The price stays that of one holder, because the target's own link may be the limit.
    fn stripes(
        &self,
        holder: &Peer,
        start: u32,
        end: u32,
        peers: &[Peer],
    ) -> Vec<(NodeId, u32, u32)> {
        let bytes = f64::from(end - start) * self.bytes_per_token();
        let helps = |peer: &&Peer| {
            let has = peer.node != holder.node
                && peer.dram >= end
                && !self.report.storage.has_checkpoints();
            has && peer.finish_ms(bytes / 2.0, 0.0) < holder.finish_ms(0.0, 0.0)
        };
        let blocks = (end - start) / self.block();
        let most = ((bytes / STRIPE_BYTES) as usize).min(blocks as usize).clamp(1, STRIPES_MAX);
        let mut nodes: Vec<NodeId> =
            peers.iter().filter(helps).map(|peer| peer.node).take(most - 1).collect();
        nodes.push(holder.node);
        let count = nodes.len() as u32;
        let cut = |part: u32| {
            if part == count { end } else { start + blocks * part / count * self.block() }
        };
        (0..).zip(nodes).map(|(part, node)| (node, cut(part), cut(part + 1))).collect()
    }

    /// The plan's sources: neighbours from one peer become one stretch.
    fn sources(&self, taken: &[Stretch], peers: &[Peer], queue_ms: f64) -> Vec<Source> {
        let known = taken.last().map_or(0, |stretch| stretch.end);
        let sources = |run: &[Stretch]| {
            let (first, last) = (run.first()?, run.last()?);
            let holder = peers.get(first.peer)?;
            let whole = self.source(holder.node, first.start, last.end, known, queue_ms);
            let stripe = move |(node, start, end)| Source {
                node,
                start,
                end: if end == last.end { whole.end } else { end },
                ..whole
            };
            Some(
                self.stripes(holder, first.start, last.end, peers)
                    .into_iter()
                    .map(stripe)
                    .collect::<Vec<_>>(),
            )
        };
        taken.chunk_by(|a, b| a.peer == b.peer).filter_map(sources).flatten().collect()
    }
}
