"""The connector in each of the engine's workers: copies between its cache and the node, on threads of its own."""

import os
import queue
import sys
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, NoReturn, Protocol

from .layout import Unit
from .scheduler import Copy
from .session import Memory, Session, background, keep_attending

# A copy that takes longer hangs.
COPY_WITHIN_S = 300.0


class Mismatch(Exception):
    """Bytes that were read back are not those that were copied."""


class Cache(Protocol):
    """This worker's part of the engine's pages."""

    def mark(self) -> Any:
        """Stands for the work that the engine has begun so far."""

    def copy(self, unit: Unit, memory: Memory, save: bool, after: Any) -> None:
        """Waits for that work, and returns when all bytes have arrived. Loads and saves run at the same time."""


def _end_engine(why: str) -> NoReturn:
    """A load cannot be taken back. The node looks for this line, and restarts the engine without the connector."""
    print(f"ERROR dynamo-node's connector failed: {why}", file=sys.stderr, flush=True)
    os._exit(1)


class Worker:
    def __init__(self, path: str, hello: dict[str, Any], cache: Cache) -> None:
        replicas = hello["layout"]["replicas"]
        self._cache = cache
        # The cache changes it when it falls back to another path.
        self._report: dict[str, Any] = hello.get("copier", {})
        # Workers with equal bytes take turns to save.
        self._replicas, self._turn = replicas, hello["rank"] % replicas
        # Oldest first. An old one stays mapped while blocks that it promised may be loaded.
        self._sessions: dict[str, Session] = {}
        self._queues = {save: queue.SimpleQueue[tuple[Copy, Session, Any]]() for save in (False, True)}
        self._began: dict[bool, float] = {}
        self._done: deque[Copy] = deque()
        keep_attending(path, hello, lambda it: self._sessions.update({it.link.welcome["session"]: it}))
        for save in self._queues:
            background(self._work, save)

    def start(self, copies: Sequence[Copy]) -> None:
        """After a step's work has begun."""
        if copies:
            after = self._cache.mark()
            for copy in copies:
                self._queues[copy.save].put((copy, self._sessions[copy.session], after))
            names = list(self._sessions)
            for name in names[: names.index(copies[-1].session)]:
                del self._sessions[name]

    def finished(self) -> list[Copy]:
        """The copies that have ended since the last call."""
        if any(time.monotonic() - began > COPY_WITHIN_S for began in list(self._began.values())):
            _end_engine(f"a copy has not ended within {COPY_WITHIN_S:.0f} s")
        return [self._done.popleft() for _ in range(len(self._done))]

    def _work(self, save: bool) -> None:
        while True:
            self._run(*self._queues[save].get())

    def _run(self, copy: Copy, session: Session, after: Any) -> None:
        self._began[copy.save] = time.monotonic()
        if not copy.save or copy.number % self._replicas == self._turn:
            for unit in copy.units:
                self._copy(unit, session, copy.save, after)
        seconds = time.monotonic() - self._began.pop(copy.save)
        if copy.step is not None:
            load_s, save_s = (0, seconds) if copy.save else (seconds, 0)
            session.tell({"op": "done", "step": copy.step, "load_s": load_s, "save_s": save_s})
        self._done.append(copy)

    def _copy(self, unit: Unit, session: Session, save: bool, after: Any) -> None:
        for last in (False, True):
            try:
                return self._cache.copy(unit, session.staging if save else session.pool, save, after)
            except Mismatch as error:
                # A node that has given the engine up reuses the slots, and later sends other salts.
                if not session.tell({"op": "corrupt"}):
                    return
                _end_engine(f"{error}. The node has dropped its blocks; drop others' with `blocks purge --producer`")
            except Exception as error:  # noqa: BLE001 - the node reports it
                if last:
                    _end_engine(repr(error))
                if self._report:
                    session.tell({"op": "copier", **self._report})
