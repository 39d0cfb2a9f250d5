"""A worker's connection to one life of the node, and the memory that they share."""

import mmap
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from .link import Link

RETRY_S = 0.5


@dataclass
class Memory:
    """A worker's part of each slot of a pool."""

    bytes: memoryview
    stride: int
    offset: int


@dataclass
class Session:
    link: Link
    pool: Memory
    staging: Memory
    sending: threading.Lock = field(default_factory=threading.Lock)

    def tell(self, message: dict[str, Any]) -> bool:
        """False if the node is gone."""
        with self.sending, suppress(OSError):
            self.link.send(message)
            return True
        return False


def background(work: Any, *arguments: Any) -> None:
    threading.Thread(target=work, args=arguments, name="dynamo-node", daemon=True).start()


def keep_attending(path: str, hello: dict[str, Any], begin: Callable[[Session], None]) -> None:
    """Connects as a worker in the background, and again whenever the node has restarted."""
    offset = hello["rank"] // hello["layout"]["replicas"] * hello["layout"]["part_bytes"]

    def attend(link: Link) -> None:
        try:
            maps = mmap.mmap(link.fds[0], 0, prot=mmap.PROT_READ), mmap.mmap(link.fds[1], 0)
            pool, staging = (Memory(memoryview(it), link.welcome["stride"], offset) for it in maps)
            session = Session(link, pool, staging)
            with session.sending:
                begin(session)
                link.send({"op": "mapped"})
            link.receive()
        finally:
            link.close()

    def connect() -> None:
        while True:
            with suppress(OSError):
                attend(Link(path, {"role": "worker", **hello}, timeout=None))
            time.sleep(RETRY_S)

    background(connect)


def keep_telling(path: str, why: str) -> None:
    """Tells each node that comes why the connector does nothing in this engine."""

    def tell() -> None:
        while True:
            with suppress(OSError):
                Link(path, {"role": "unsupported", "group": 0, "why": why}, timeout=None).close()
            time.sleep(RETRY_S)

    background(tell)
