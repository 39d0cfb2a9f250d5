"""Placement policies. A node started with `--policy python:module.Class` runs this module as its child."""

import importlib
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Request:
    """A prompt to be placed. A policy sees neither its text nor its tokens."""

    id: str
    time_s: float
    model: str
    tenant: str
    session: str | None
    agent: str  # equal for prompts of one tenant that begin with the same 64 tokens
    tokens: int
    osl: int  # the hint, or the answer length that the node expects without one
    priority: int
    tool_latency_ms: float | None = None  # the pause that the client expects after this answer
    # The client's `nvext.router.hints`. A dict has no hash, and a request must keep its own.
    hints: Mapping[str, Any] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Estimate:
    """A candidate's terms, as `dynamo-node route explain` prints them."""

    cost_ms: float
    hop_ms: float
    late_ms: float
    queue_ms: float
    onboard_ms: float
    prefill_ms: float
    decode_ms: float
    gpu_ms: float
    delay_ms: float
    local_tokens: int
    peer_tokens: int
    computed_tokens: int
    batch_ms: float = 0.0
    later_ms: float = 0.0
    first_token_ms: float = 0.0
    itl_ms: float = 0.0
    output_tokens: int = 0


@dataclass(frozen=True)
class Load:
    """An engine's last report, with the requests that were placed there since."""

    prefill_tokens: int
    running: int
    waiting: int
    active_blocks: int
    total_blocks: int
    prefill_rate: float
    decode_ms: float


@dataclass(frozen=True)
class Candidate:
    """An engine that can serve the request."""

    node: str
    engine: int
    site: str
    labels: list[str]
    block_tokens: int
    prefill_node: str | None
    estimate: Estimate
    load: Load


@dataclass(frozen=True)
class Outcome:
    """How a request ended. None comes for one that failed or whose client left."""

    id: str
    time_s: float
    cached_tokens: int
    output_tokens: int
    ttft_ms: float = 0.0  # from the request's arrival at the entry node to its first token
    latency_ms: float = 0.0  # from its arrival to its last token


class Policy(Protocol):
    """A class that takes no arguments. It may also have a method `observe(self, outcome: Outcome)`."""

    def choose(self, request: Request, candidates: Sequence[Candidate]) -> Candidate | None:
        """Returns one of the candidates, or None to leave the choice to the policy `kv`."""


def _read(kind: type[T], value: dict[str, Any], **parts: Any) -> T:
    known: Any = kind
    return kind(**{it.name: value[it.name] for it in fields(known) if it.name in value} | parts)


def read_candidate(value: dict[str, Any]) -> Candidate:
    """Reads one of the candidates of `route explain --json`."""
    return _read(Candidate, value, estimate=_read(Estimate, value["estimate"]), load=_read(Load, value["load"]))


def _answer(policy: Policy, message: dict[str, Any]) -> int | None:
    if "candidates" not in message:
        getattr(policy, "observe", lambda _: None)(_read(Outcome, message))
        return None
    candidates = tuple(map(read_candidate, message["candidates"]))
    request = message["request"]
    choice = policy.choose(_read(Request, request, hints=json.loads(request.get("hints") or "{}")), candidates)
    if choice is not None and choice not in candidates:
        raise ValueError(f"choose() must return one of the candidates or None, not {choice!r:.80}")
    return None if choice is None else candidates.index(choice)


def _load(name: str) -> Policy:
    module, _, kind = name.rpartition(".")
    if not module:
        raise ValueError("its name has no module")
    policy: Policy = getattr(importlib.import_module(module), kind)()
    if not callable(getattr(policy, "choose", None)):
        raise TypeError("it has no method choose(request, candidates)")
    return policy


def _failure(error: Exception) -> dict[str, str]:
    last = traceback.extract_tb(error.__traceback__)[-1]
    ours = last.filename == __file__ or last.filename.startswith("<")
    return {"error": f"{type(error).__name__}: {error!s:.1000}" + ("" if ours else f" ({last.filename}:{last.lineno})")}


def _end_with(parent: int) -> None:
    """A policy that hangs would outlive a node that was killed."""
    while os.getppid() == parent:
        time.sleep(1)
    os._exit(1)


def _serve(name: str) -> None:
    threading.Thread(target=_end_with, args=[os.getppid()], daemon=True).start()
    # What the policy prints goes to the node's log, not into the answers.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    sys.stdout = sys.stderr
    try:
        policy = _load(name)
    except Exception as error:  # noqa: BLE001 - the node reports it
        print(json.dumps(_failure(error)), file=answers)
        return
    print(json.dumps({"ok": None}), file=answers)
    for line in sys.stdin.buffer:
        try:
            print(json.dumps({"ok": _answer(policy, json.loads(line))}), file=answers)
        except Exception as error:  # noqa: BLE001 - the node reports it
            print(json.dumps(_failure(error)), file=answers)


if __name__ == "__main__":
    # By its real name, so that the policy and this module mean the same classes.
    importlib.import_module("dynamo_node.policy")._serve(sys.argv[1])
