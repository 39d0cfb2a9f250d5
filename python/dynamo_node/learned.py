"""An example: a bandit that learns where the node's estimates are wrong. `--policy python:dynamo_node.learned.Learned`

A request's reward is the logarithm of its estimated time divided by its real time. Each engine has a linear model of that
reward, and each choice uses one random draw from every model (Thompson sampling), so an engine is tried more often while
little is known about it. The policy learns only from the requests that enter at its own node.
"""

import math
import operator
import random
from collections import OrderedDict
from collections.abc import Sequence
from typing import TypeVar

from .policy import Candidate, Estimate, Outcome, Request

K = TypeVar("K")
V = TypeVar("V")
REMEMBERED = 4096
# Variances of a weight before any outcome, and of a reward.
PRIOR = 0.1
NOISE = 0.1
# With each outcome a model loses this share of its certainty, so that it follows an engine that changes.
DRIFT = 0.002
# Draws are narrowed by this factor, because the node's estimate is a good guess already.
EXPLORATION = 0.2
# The most reward that a session is granted for staying on its engine.
STAY = 0.2


def _dot(left: Sequence[float], right: Sequence[float]) -> float:
    return float(sum(map(operator.mul, left, right)))


class Model:
    """Bayesian linear regression, updated with one observation at a time."""

    def __init__(self, size: int) -> None:
        self.weights = [0.0] * size
        self.covariance = [[PRIOR * (i == j) for j in range(size)] for i in range(size)]

    def draw(self, inputs: Sequence[float], dice: random.Random) -> float:
        variance = _dot(inputs, [_dot(row, inputs) for row in self.covariance])
        return dice.gauss(_dot(self.weights, inputs), EXPLORATION * math.sqrt(variance))

    def learn(self, inputs: Sequence[float], reward: float) -> None:
        gains = [_dot(row, inputs) for row in self.covariance]
        variance, error = _dot(inputs, gains) + NOISE, reward - _dot(self.weights, inputs)
        for i, row in enumerate(self.covariance):
            self.weights[i] += gains[i] * error / variance
            for j, gain in enumerate(gains):
                row[j] = (1 - DRIFT) * (row[j] - gains[i] * gain / variance) + DRIFT * PRIOR * (i == j)


def _remember(known: OrderedDict[K, V], key: K, value: V) -> V:
    known[key] = value
    known.move_to_end(key)
    if len(known) > REMEMBERED:
        known.popitem(last=False)
    return value


def _ttft_ms(terms: Estimate) -> float:
    return terms.hop_ms + terms.late_ms + max(terms.queue_ms, terms.onboard_ms) + terms.prefill_ms


def _inputs(request: Request, it: Candidate, stays: bool) -> list[float]:
    """What a reward may depend on, each from 0 to 1."""
    terms, load = it.estimate, it.load
    total_ms, requests = max(_ttft_ms(terms) + terms.decode_ms, 1.0), load.running + load.waiting
    local = terms.local_tokens / request.tokens
    return [
        1.0,
        stays,
        local,
        local if terms.onboard_ms else 0.0,  # the prefix is in DRAM or on disk
        terms.peer_tokens / request.tokens,
        terms.queue_ms / total_ms,
        terms.prefill_ms / total_ms,
        load.active_blocks / max(load.total_blocks, 1),
        requests / (requests + 8),
        request.osl / (request.osl + 256),
    ]


def _stay_bonus(request: Request) -> float:
    """Grows with the calls that the client still expects to make, and with shorter pauses between them."""
    calls = request.hints.get("remaining_calls")
    calls = calls if isinstance(calls, int | float) and calls >= 0 else 4
    return STAY * calls / (calls + 4) / (1 + (request.tool_latency_ms or 0) / 10_000)


class Learned:
    def __init__(self) -> None:
        self.dice = random.Random(0)
        self.models: OrderedDict[tuple[str, int], Model] = OrderedDict()
        self.last_engines: OrderedDict[tuple[str, str | None], tuple[str, int]] = OrderedDict()
        self.running: OrderedDict[str, tuple[Model, list[float], Estimate]] = OrderedDict()

    def choose(self, request: Request, candidates: Sequence[Candidate]) -> Candidate:
        session, bonus = (request.tenant, request.session), _stay_bonus(request)

        def scored(it: Candidate) -> tuple[float, Candidate, Model, list[float]]:
            engine = it.node, it.engine
            stays = engine == self.last_engines.get(session)
            inputs = _inputs(request, it, stays)
            model = _remember(self.models, engine, self.models.get(engine) or Model(len(inputs)))
            score = model.draw(inputs, self.dice) + bonus * stays - math.log1p(it.estimate.cost_ms)
            return score, it, model, inputs

        _, best, model, inputs = max(map(scored, candidates), key=operator.itemgetter(0))
        _remember(self.running, request.id, (model, inputs, best.estimate))
        if request.session:
            _remember(self.last_engines, session, (best.node, best.engine))
        return best

    def observe(self, outcome: Outcome) -> None:
        if placed := self.running.pop(outcome.id, None):
            model, inputs, terms = placed
            # The time to the first token counts twice, as it does in the node's cost.
            estimated_ms = 2 * _ttft_ms(terms) + terms.itl_ms * max(outcome.output_tokens - 1, 0)
            model.learn(inputs, math.log1p(estimated_ms) - math.log1p(outcome.ttft_ms + outcome.latency_ms))
