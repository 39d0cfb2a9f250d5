"""The connector in each of the engine's workers: copies blocks between its cache and the node."""

import mmap
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from .link import Link
from .scheduler import Copies

RETRY_S = 0.5


class Cache(Protocol):
    """This worker's part of the engine's blocks, as opaque bytes."""

    def load(self, block: int, source: memoryview) -> None: ...

    def save(self, block: int, target: memoryview) -> None: ...


@dataclass
class _Session:
    link: Link
    stride: int
    pool: memoryview
    staging: memoryview


def keep_telling(path: str, why: str) -> None:
    """Tells each node that comes why the connector does nothing in this engine."""

    def tell() -> None:
        while True:
            with suppress(OSError):
                Link(path, {"role": "unsupported", "group": 0, "why": why}, timeout=None).close()
            time.sleep(RETRY_S)

    threading.Thread(target=tell, name="dynamo-node", daemon=True).start()


class Worker:
    """Connects in the background, and again whenever the node has restarted."""

    def __init__(self, path: str, group: int, rank: int, layout: dict[str, Any], cache: Cache) -> None:
        self._cache, self._bytes = cache, layout["part_bytes"]
        self._offset = rank * self._bytes
        # Oldest first. An old one stays mapped while blocks that it promised may be loaded.
        self._sessions: dict[str, _Session] = {}
        self._load_s = 0.0
        hello = {"role": "worker", "group": group, "rank": rank, "layout": layout}
        threading.Thread(target=self._connect, args=(path, hello), name="dynamo-node", daemon=True).start()

    def _connect(self, path: str, hello: dict[str, Any]) -> None:
        while True:
            with suppress(OSError):
                self._attend(Link(path, hello, timeout=None))
            time.sleep(RETRY_S)

    def _attend(self, link: Link) -> None:
        try:
            pool = memoryview(mmap.mmap(link.fds[0], 0, prot=mmap.PROT_READ))
            staging = memoryview(mmap.mmap(link.fds[1], 0))
            self._sessions[link.welcome["session"]] = _Session(link, link.welcome["stride"], pool, staging)
            link.send({"op": "mapped"})
            link.receive()
        finally:
            link.close()

    def _part(self, session: _Session, memory: memoryview, slot: int) -> memoryview:
        start = slot * session.stride + self._offset
        return memory[start : start + self._bytes]

    def load(self, plan: Sequence[Copies]) -> None:
        """Before the step."""
        began = time.perf_counter()
        for copies in plan:
            session = self._sessions[copies.session]
            for block, slot in copies.loads:
                self._cache.load(block, self._part(session, session.pool, slot))
        self._load_s = time.perf_counter() - began

    def save(self, plan: Sequence[Copies]) -> None:
        """After the step."""
        for copies in plan:
            session, began = self._sessions[copies.session], time.perf_counter()
            for block, slot in copies.saves:
                self._cache.save(block, self._part(session, session.staging, slot))
            if copies.step is None:
                continue
            save_s = time.perf_counter() - began
            with suppress(OSError):
                session.link.send({"op": "done", "step": copies.step, "load_s": self._load_s, "save_s": save_s})
        for copies in plan:
            if copies.step is not None:
                names = list(self._sessions)
                for name in names[: names.index(copies.session)]:
                    del self._sessions[name]
