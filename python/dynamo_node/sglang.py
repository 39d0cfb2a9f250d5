"""SGLang's hooks for the connector: a storage backend of HiCache. They ran with SGLang 1.0.1."""

import ctypes
import hashlib
import json
import warnings
from array import array
from collections.abc import Callable, Sequence
from typing import Any

import sglang  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]
from sglang.srt import runtime_context  # type: ignore[import-not-found]
from sglang.srt.arg_groups.model_override_base import model_config_of  # type: ignore[import-not-found]
from sglang.srt.mem_cache import hicache_storage, utils  # type: ignore[import-not-found]

from .layout import GRANULE
from .pages import Copy, Pages
from .session import Memory
from .weights import weights

# The node computes SGLang's keys itself. This is the second one for the salt "s" and pages of the tokens 0 to 31.
KNOWN_KEY = "318335bf2a0b955dcb0e640e9c3693f1"

# The DRAM pool is mapped read-only.
warnings.filterwarnings("ignore", "The given buffer is not writable")


class UnsupportedError(Exception):
    """The node's connector cannot share this engine's blocks. The node starts the engine again without it."""


def _check(config: Any, pool: Any, others: list[str]) -> None:
    if others:
        raise UnsupportedError(
            f"the connector does not support SGLang's pools {', '.join(others)} (sliding windows, recurrent state, "
            "sparse indexers or drafts), but it does with vLLM"
        )
    if runtime_context.get_spec().speculative_algorithm not in (None, "NGRAM"):
        raise UnsupportedError("the connector does not support SGLang's draft models, but it does with vLLM")
    if max(config.pp_size, config.attn_cp_size, config.dcp_size) > 1:
        raise UnsupportedError("the connector does not support pipeline or context parallelism; use tensor parallelism")
    if pool.page_size % GRANULE:
        raise UnsupportedError(f"the connector needs a --page-size that is a multiple of {GRANULE}")
    seed = utils.storage_namespace_seed(None, "s")
    if not utils.get_hash_str(array("q", range(32)), seed, page_size=16)[1].startswith(KNOWN_KEY):
        raise UnsupportedError(f"the connector does not know the page keys of SGLang {sglang.__version__}; use 1.0")


def _layout(config: Any, pool: Any) -> dict[str, Any]:
    arguments = runtime_context.get_server_args()
    model = model_config_of(arguments)
    replicas = config.tp_size if config.is_rank_replicated else 1
    # Layers of other kinds may have more KV heads than the model names.
    if not config.is_mla_model and set(getattr(model.hf_text_config, "layer_types", None) or ()) <= {"full_attention"}:
        replicas = max(config.tp_size // model.get_total_num_kv_heads(), 1)
    sizes = pool.get_page_buffer_meta(torch.arange(pool.page_size))[1]
    # All that must be equal for two engines' bytes to be equal. A change loses the blocks that are stored.
    rope = model.hf_text_config.to_dict().get("rope_parameters")
    details = [sizes, rope, model.quantization, str(model.dtype), weights(model.model_path, model.revision)]
    digest = hashlib.sha256(json.dumps(details, default=str).encode()).hexdigest()[:32]
    version = ".".join(sglang.__version__.split(".")[:2])
    backend = runtime_context.get_exec().kernel.attention_backend
    return {
        "block_tokens": pool.page_size,
        "workers": config.tp_size,
        "replicas": replicas,
        "part_bytes": sum(sizes),
        "keyed": True,
        "dtype": f"{runtime_context.get_model().kv_cache_dtype} {pool.dtype}",
        "name": f"sglang-{version} {backend} {type(pool).__name__} {pool.layout} {digest}",
    }


class Storage(hicache_storage.HiCacheStorage):  # type: ignore[misc]
    """SGLang makes one in each worker, and calls it from one thread for each of lookups, loads and saves."""

    def __init__(self, config: Any, _: Any) -> None:
        self._config, self._path = config, config.extra_config.get("socket")
        if not isinstance(self._path, str):
            raise TypeError("--hicache-storage-backend-extra-config must be the one that `dynamo-node status` names")

    def on_host_pools_registered(self) -> None:
        config, pool = self._config, self.mem_pool_host
        _check(config, pool, [name for name in getattr(self, "registered_pools", ()) if name != "kv"])
        group = runtime_context.get_parallel().dp_rank or config.dp_rank
        hello = {"group": group, "rank": config.tp_rank, "layout": _layout(config, pool)}
        self._pages = Pages(self._path, hello)

    def _transfer(
        self, work: Callable[[Sequence[str], Sequence[str], Copy], int], keys: list[str], indices: Any, info: Any
    ) -> list[bool]:
        spans, save = list(zip(*self.mem_pool_host.get_page_buffer_meta(indices))), work == self._pages.save
        each = len(spans) // len(keys)

        def copy(page: int, memory: Memory, slot: int) -> None:
            ours = torch.frombuffer(memory.bytes, dtype=torch.uint8).data_ptr() + slot * memory.stride + memory.offset
            for theirs, size in spans[page * each : (page + 1) * each]:
                # Unlike a copy between memory views, this lets the scheduler's thread run.
                ctypes.memmove(*((ours, theirs) if save else (theirs, ours)), size)
                ours += size

        done = work(info.prefix_keys or (), keys, copy)
        return [page < done for page in range(len(keys))]

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        return self._pages.look(extra_info.prefix_keys or (), keys)

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._transfer(self._pages.load, keys, host_indices, extra_info)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._transfer(self._pages.save, keys, host_indices, extra_info)

    # Abstract in the base class, and not called with `interface_v1`.
    exists = get = set = batch_get = batch_set = None
