"""An example: a policy that learns how each kind of agent behaves. `--policy python:dynamo_node.learned.Learned`

It starts from the node's estimate and adds a price for evictions: sessions that pause for a tool will come back, so an
engine whose pool they fill pays for every new token with a recomputed one. It knows only the requests that enter at its
own node.
"""

from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeVar

from .policy import Candidate, Outcome, Request

T = TypeVar("T")
REMEMBERED = 2048
RATE = 0.1
# A session that has paused for so many of its agent's usual gaps is not expected back.
GAPS = 4


@dataclass
class Agent:
    """Moving means."""

    gap_s: float = 10.0
    reuse: float = 0.5


@dataclass
class Turn:
    agent: Agent
    engine: tuple[str, int]
    tokens: int
    ended_s: float | None = None


def _remember(known: OrderedDict[str, T], key: str, value: T) -> T:
    known[key] = value
    known.move_to_end(key)
    if len(known) > REMEMBERED:
        known.popitem(last=False)
    return value


class Learned:
    def __init__(self) -> None:
        self.agents: OrderedDict[str, Agent] = OrderedDict()
        self.sessions: OrderedDict[str, Turn] = OrderedDict()
        self.requests: OrderedDict[str, Turn] = OrderedDict()

    def choose(self, request: Request, candidates: Sequence[Candidate]) -> Candidate:
        agent = _remember(self.agents, request.agent, self.agents.get(request.agent) or Agent())
        session = f"{request.tenant} {request.session or request.id}"
        last = self.sessions.pop(session, None)
        if last and last.ended_s is not None:
            agent.gap_s += RATE * (request.time_s - last.ended_s - agent.gap_s)
        expected = self.expected(request.time_s)

        def cost(it: Candidate) -> float:
            terms, pool = it.estimate, max(it.load.total_blocks * it.block_tokens, 1)
            full = min((expected[it.node, it.engine] + request.tokens) / pool, 1.0)
            added_ms = (request.tokens - terms.local_tokens) / max(it.load.prefill_rate, 1.0) * 1e3
            return terms.cost_ms + added_ms * full**4

        best = min(candidates, key=cost)
        turn = _remember(self.requests, request.id, Turn(agent, (best.node, best.engine), request.tokens))
        if request.session:
            _remember(self.sessions, session, turn)
        return best

    def expected(self, now_s: float) -> Counter[tuple[str, int]]:
        """Tokens on each engine that will be used again soon."""
        tokens: Counter[tuple[str, int]] = Counter()
        for turn in self.sessions.values():
            if turn.ended_s is None or now_s - turn.ended_s < GAPS * turn.agent.gap_s:
                tokens[turn.engine] += round(turn.tokens * turn.agent.reuse)
        return tokens

    def observe(self, outcome: Outcome) -> None:
        if turn := self.requests.pop(outcome.id, None):
            turn.ended_s = outcome.time_s
            turn.agent.reuse += RATE * (outcome.cached_tokens / turn.tokens - turn.agent.reuse)
