"""The connector in the engine's scheduler: asks the node what to load and what to save."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

from .link import Link


class Request(Protocol):
    """The part of vLLM's request that is used."""

    request_id: str
    kv_transfer_params: dict[str, Any] | None
    num_prompt_tokens: int
    num_computed_tokens: int
    all_token_ids: Sequence[int]


@dataclass
class Copies:
    """What each worker copies in one step."""

    session: str
    # What to report to the node afterwards; None if it is gone.
    step: int | None = None
    # Pairs of a block of the engine and a slot of the node's DRAM pool, or of its staging area.
    loads: list[tuple[int, int]] = field(default_factory=list)
    saves: list[tuple[int, int]] = field(default_factory=list)


@dataclass
class _Loan:
    request: Request
    id: str
    # Tokens that the node knows.
    told: int
    link: Link | None = None
    # Blocks that the engine has, and the promised slots of those after them.
    have: int = -1
    slots: list[int] = field(default_factory=list)
    # Blocks to load in the coming step.
    loads: int = 0
    started: bool = False
    # The node wants to hear when more blocks than this are full.
    next: int = 0


class Scheduler:
    """Never raises because of the node: without it, requests are computed as usual."""

    def __init__(self, path: str, group: int, block_tokens: int) -> None:
        self._path, self._group, self._size = path, group, block_tokens
        self._link: Link | None = None
        self._loans: dict[str, _Loan] = {}

    def add(self, request: Request) -> None:
        loan = (request.kv_transfer_params or {}).get("dynamo_node_loan")
        if isinstance(loan, str) and len(loan) == 32 and loan.isascii():
            self._loans[request.request_id] = _Loan(request, loan, request.num_prompt_tokens)

    def match(self, request_id: str, cached_tokens: int) -> int | None:
        """Tokens after the cached ones that are certain to load; None to be asked again later."""
        loan = self._loans.get(request_id)
        if loan is None or loan.started:
            return 0
        have = cached_tokens // self._size
        if have != loan.have or loan.link is not self._link:
            answer = self._claim(loan, have)
            if answer is None:
                self.finish(request_id)
                return 0
            if answer["slots"] is None:
                return None
            loan.have, loan.slots = have, answer["slots"]
        return len(loan.slots) * self._size

    def _claim(self, loan: _Loan, have: int) -> Any:
        # The first try may only show that the node has restarted.
        for _ in range(2):
            try:
                self._link = self._link or Link(self._path, {"role": "scheduler", "group": self._group})
                loan.link = self._link
                return self._link.ask({"op": "match", "loan": loan.id, "have": have})
            except OSError:
                self._drop_link()
        return None

    def _drop_link(self) -> None:
        if self._link is not None:
            self._link.close()
        self._link = None

    def allocated(self, request_id: str, loaded_tokens: int) -> None:
        """The request runs in the coming step, and loads so many of the promised tokens."""
        if (loan := self._loans.get(request_id)) is not None:
            loan.loads = loaded_tokens // self._size

    def plan(self, scheduled: Mapping[str, int], blocks_of: Callable[[str], Sequence[int]]) -> list[Copies]:
        """The copies of a step that computes so many tokens of each request."""
        plans: dict[str, Copies] = {}
        news: list[tuple[_Loan, Sequence[int], dict[str, Any]]] = []
        for request_id, tokens in scheduled.items():
            loan = self._loans.get(request_id)
            if loan is None or loan.link is None:
                continue
            known = loan.request.all_token_ids
            # Tokens that are still being sampled cannot name a block.
            full = min(loan.request.num_computed_tokens + tokens, len(known)) // self._size
            if loan.started and (full <= loan.next or loan.link is not self._link):
                continue
            blocks, session = blocks_of(request_id), loan.link.welcome["session"]
            start = None if loan.started else [max(loan.have, 0), loan.loads]
            plans.setdefault(session, Copies(session)).loads += zip(blocks[loan.have :], loan.slots[: loan.loads])
            if loan.link is self._link:
                progress = {"loan": loan.id, "start": start, "full": full, "tokens": list(known[loan.told :])}
                news.append((loan, blocks, progress))
            loan.started, loan.loads, loan.slots, loan.told = True, 0, [], len(known)
        if news and self._link is not None:
            copies = plans[self._link.welcome["session"]]
            try:
                answer = self._link.ask({"op": "step", "requests": [progress for _, _, progress in news]})
            except OSError:
                # The loads still work: the workers have the pool mapped.
                self._drop_link()
            else:
                copies.step = answer["step"]
                for (loan, blocks, _), wanted in zip(news, answer["requests"]):
                    loan.next = wanted["next"]
                    copies.saves += [(blocks[index], slot) for index, slot in wanted["saves"]]
        return [copies for copies in plans.values() if copies.loads or copies.saves]

    def finish(self, request_id: str) -> None:
        loan = self._loans.pop(request_id, None)
        if loan is not None and loan.link is not None:
            with suppress(OSError):
                loan.link.send({"op": "end", "loan": loan.id})
