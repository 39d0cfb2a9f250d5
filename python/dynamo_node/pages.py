"""The connector in a worker that has its pages in host memory and names them by keys, as SGLang's do."""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from .link import Link
from .session import Memory, Session, keep_attending

# A save waits so long for room in the staging area, or for the node to hear of its tokens. All others wait behind it.
LATER_WITHIN_S = 0.5
LATER_S = 0.002

# Copies the nth page of a call from or to the worker's part of a slot.
Copy = Callable[[int, Memory, int], None]


class Pages:
    """Never raises because of the node: without it, no page is found or saved. `before` are a sequence's earlier keys."""

    def __init__(self, path: str, hello: dict[str, Any]) -> None:
        self._path, self._group = path, hello["group"]
        self._part, replica = divmod(hello["rank"], hello["layout"]["replicas"])
        # Of workers with equal bytes only the first saves, as SGLang has it for MLA.
        self._saves = replica == 0
        self._session: Session | None = None
        # For questions, which come from several threads.
        self._link: Link | None = None
        self._asking = threading.Lock()
        keep_attending(path, hello, self._begin)

    def _begin(self, session: Session) -> None:
        self._session = session

    def _ask(self, wish: str, before: Sequence[str], keys: Sequence[str]) -> tuple[Session, Any] | None:
        question = {"op": "pages", "wish": wish, "part": self._part, "first": len(before), "keys": keys}
        question["parent"] = before[-1] if before else None
        with self._asking:
            # The first try may only show that the node has restarted.
            for _ in range(2):
                if (session := self._session) is None:
                    break
                with suppress(OSError):
                    self._link = self._link or Link(self._path, {"role": "scheduler", "group": self._group})
                    if self._link.welcome["session"] != session.link.welcome["session"]:
                        # The worker has yet to map that node's memory, or this link is to the last one.
                        self._link.ask(question | {"keys": []})
                        break
                    return session, self._link.ask(question)
                link, self._link = self._link, None
                if link is not None:
                    link.close()
        return None

    def look(self, before: Sequence[str], keys: Sequence[str]) -> int:
        """How many of the leading pages are in DRAM."""
        asked = self._ask("look", before, keys)
        return len(asked[1]["slots"]) if asked else 0

    def load(self, before: Sequence[str], keys: Sequence[str], copy: Copy) -> int:
        """Returns how many of the leading pages have arrived."""
        asked = self._ask("load", before, keys)
        return self._copy(*asked, 0, copy, save=False) if asked else 0

    def save(self, before: Sequence[str], keys: Sequence[str], copy: Copy) -> int:
        """Returns how many of the leading pages the node has taken or had."""
        saved, since = 0 if self._saves else len(keys), time.monotonic()
        while saved < len(keys) and (asked := self._ask("save", [*before, *keys[:saved]], keys[saved:])):
            if more := self._copy(*asked, saved, copy, save=True):
                saved, since = saved + more, time.monotonic()
            if not asked[1]["later"] or time.monotonic() - since > LATER_WITHIN_S:
                break
            time.sleep(LATER_S)
        return saved

    def _copy(self, session: Session, answer: Any, first: int, copy: Copy, save: bool) -> int:
        began = time.monotonic()
        for at, slot in enumerate(answer["slots"], first):
            if slot is not None:
                copy(at, session.staging if save else session.pool, slot)
        seconds = time.monotonic() - began
        done = {"op": "done", "step": answer["step"], "load_s": seconds * (not save), "save_s": seconds * save}
        # A node that is gone may have reused the slots meanwhile.
        return len(answer["slots"]) if answer["step"] is None or session.tell(done) else 0
