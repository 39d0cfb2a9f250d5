from collections.abc import Sequence
from typing import Any, Literal, TypeAlias

Tier: TypeAlias = Literal["gpu", "dram", "nvme"]

class Router:
    """A block index and a router in this process, for workers that the caller names and reports on."""

    def __init__(self, policy: str = "kv", block_tokens: int = 16, block_bytes: int = 2_097_152) -> None: ...
    def set_worker(
        self,
        name: str,
        *,
        prefill_tokens: int = 0,
        running: int = 0,
        active_blocks: int = 0,
        total_blocks: int = 0,
        prefill_rate: float = 0.0,
        decode_ms: float = 0.0,
    ) -> None:
        """Adds a worker, or replaces its load. A rate of 0 is unknown."""

    def remove_worker(self, name: str) -> None:
        """Forgets a worker and its blocks."""

    def stored(self, name: str, tokens: Sequence[int], tier: Tier = "gpu") -> None:
        """A worker holds this prefix. Other workers can fetch what is in `dram` or `nvme`."""

    def removed(self, name: str, tokens: Sequence[int], keep: int = 0, tier: Tier = "gpu") -> None:
        """A worker has dropped this prefix, except its first `keep` tokens. Report longer prefixes first."""

    def match(self, tokens: Sequence[int]) -> dict[str, int]:
        """How many leading tokens each worker holds in any tier, in steps of 64."""

    def explain(self, tokens: Sequence[int], osl: int | None = None) -> dict[str, Any]:
        """What `dynamo-node route explain --json` prints, with names for nodes. It changes nothing."""

    def place(self, tokens: Sequence[int], osl: int | None = None) -> str:
        """Chooses a worker, and counts the prompt against it until its next report."""
