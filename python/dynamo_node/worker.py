"""The connector in each of the engine's workers: copies between its cache and the node, on threads of its own."""

import mmap
import os
import queue
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NoReturn, Protocol

from .layout import Unit
from .link import Link
from .scheduler import Copy

RETRY_S = 0.5
# A copy that takes longer hangs.
COPY_WITHIN_S = 300.0


@dataclass
class Memory:
    """A worker's part of each slot of a pool."""

    bytes: memoryview
    stride: int
    offset: int


class Mismatch(Exception):
    """Bytes that were read back are not those that were copied."""


class Cache(Protocol):
    """This worker's part of the engine's pages."""

    def mark(self) -> Any:
        """Stands for the work that the engine has begun so far."""

    def copy(self, unit: Unit, memory: Memory, save: bool, after: Any) -> None:
        """Waits for that work, and returns when all bytes have arrived. Loads and saves run at the same time."""


@dataclass
class _Session:
    link: Link
    pool: Memory
    staging: Memory
    sending: threading.Lock = field(default_factory=threading.Lock)

    def tell(self, message: dict[str, Any]) -> bool:
        with self.sending, suppress(OSError):
            self.link.send(message)
            return True
        return False


def _background(work: Any, *arguments: Any) -> None:
    threading.Thread(target=work, args=arguments, name="dynamo-node", daemon=True).start()


def keep_telling(path: str, why: str) -> None:
    """Tells each node that comes why the connector does nothing in this engine."""

    def tell() -> None:
        while True:
            with suppress(OSError):
                Link(path, {"role": "unsupported", "group": 0, "why": why}, timeout=None).close()
            time.sleep(RETRY_S)

    _background(tell)


def _end_engine(why: str) -> NoReturn:
    """A load cannot be taken back. The node looks for this line, and restarts the engine without the connector."""
    print(f"ERROR dynamo-node's connector failed: {why}", file=sys.stderr, flush=True)
    os._exit(1)


class Worker:
    """Connects in the background, and again whenever the node has restarted."""

    def __init__(self, path: str, hello: dict[str, Any], cache: Cache) -> None:
        replicas = hello["layout"]["replicas"]
        self._cache, self._offset = cache, hello["rank"] // replicas * hello["layout"]["part_bytes"]
        # The cache changes it when it falls back to another path.
        self._report: dict[str, Any] = hello.get("copier", {})
        # Workers with equal bytes take turns to save.
        self._replicas, self._turn = replicas, hello["rank"] % replicas
        # Oldest first. An old one stays mapped while blocks that it promised may be loaded.
        self._sessions: dict[str, _Session] = {}
        self._queues = {save: queue.SimpleQueue[tuple[Copy, _Session, Any]]() for save in (False, True)}
        self._began: dict[bool, float] = {}
        self._done: deque[Copy] = deque()
        _background(self._connect, path, {"role": "worker", **hello})
        for save in self._queues:
            _background(self._work, save)

    def _connect(self, path: str, hello: dict[str, Any]) -> None:
        while True:
            with suppress(OSError):
                self._attend(Link(path, hello, timeout=None))
            time.sleep(RETRY_S)

    def _attend(self, link: Link) -> None:
        try:
            maps = mmap.mmap(link.fds[0], 0, prot=mmap.PROT_READ), mmap.mmap(link.fds[1], 0)
            pool, staging = (Memory(memoryview(it), link.welcome["stride"], self._offset) for it in maps)
            self._sessions[link.welcome["session"]] = _Session(link, pool, staging)
            link.send({"op": "mapped"})
            link.receive()
        finally:
            link.close()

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

    def _run(self, copy: Copy, session: _Session, after: Any) -> None:
        self._began[copy.save] = time.monotonic()
        if not copy.save or copy.number % self._replicas == self._turn:
            for unit in copy.units:
                self._copy(unit, session, copy.save, after)
        seconds = time.monotonic() - self._began.pop(copy.save)
        if copy.step is not None:
            load_s, save_s = (0, seconds) if copy.save else (seconds, 0)
            session.tell({"op": "done", "step": copy.step, "load_s": load_s, "save_s": save_s})
        self._done.append(copy)

    def _copy(self, unit: Unit, session: _Session, save: bool, after: Any) -> None:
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
