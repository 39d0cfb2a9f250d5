"""Reads vLLM's description of its KV cache. Whatever is not known here raises, and so switches the connector off."""

import hashlib
import json
import math
import re
from collections.abc import Iterable
from typing import Any

import torch  # type: ignore[import-not-found]
import vllm  # type: ignore[import-not-found]

from .layout import Group, Layout
from .weights import weights

VERSION = tuple(int(number) for number in re.findall(r"\d+", vllm.__version__)[:2])
OLDEST = (0, 32)

# Up to 0.34 a group's kind is the class of its spec, since 0.35 that of its manager.
FULL = {"FullAttention", "MLAAttention", "SinkFullAttention"}
WINDOW = {"SlidingWindow", "SlidingWindowMLA"}
# vLLM rebuilds these after a hit in its own cache too.
REBUILT = {"CircularBuffer", "EncoderOnlyAttention"}
# These draft without layers of their own.
LOOKUPS = {"ngram", "ngram_gpu", "suffix"}


class Unsupported(Exception):
    """Says why this engine's blocks cannot be shared, and what to do."""


def _group(id: int, group: Any) -> tuple[Group | None, int]:
    """The group unless its pages need no copy, and the tokens of a page."""
    if hasattr(group, "manager_config"):
        name, rules, tokens = group.manager_cls.__name__, group.manager_config.params, group.block_size
        cached = group.prefix_cacheable
    else:
        rules = getattr(group.kv_cache_spec, "first_spec", group.kv_cache_spec)
        name, tokens, cached = type(rules).__name__, rules.block_size, rules.prefix_cacheable
    kind = name.removesuffix("Manager").removesuffix("Spec")
    if kind in REBUILT or (kind in WINDOW and not cached):
        return None, tokens
    if cached and group.enable_kv_transfer and not group.host_resident:
        if kind in FULL:
            return Group(id, tokens), tokens
        if kind in WINDOW:
            return Group(id, tokens, window=max(rules.sliding_window - 1 + rules.extra_retained_tokens, 1)), tokens
        if kind == "ChunkedLocalAttention":
            return Group(id, tokens, chunk=rules.attention_chunk_size), tokens
        if kind == "Mamba":
            if getattr(rules, "mamba_cache_mode", "align") != "align":
                raise Unsupported("recurrent states are kept only with --mamba-cache-mode align; start vLLM with that")
            return Group(id, tokens, state=True), tokens
    raise Unsupported(f"the connector does not know this model's kind of cache, {name}")


def layout(config: Any, cache: Any) -> Layout:
    if VERSION < OLDEST:
        raise Unsupported(f"the connector needs vLLM 0.32 or later, not {vllm.__version__}; upgrade it")
    if not config.cache_config.enable_prefix_caching:
        raise Unsupported("prefix caching is off; start vLLM with --enable-prefix-caching, if it can for this model")
    parallel = config.parallel_config
    if parallel.world_size != parallel.tensor_parallel_size or parallel.decode_context_parallel_size > 1:
        raise Unsupported("the connector does not support pipeline or context parallelism; use tensor parallelism")
    groups = [_group(id, group) for id, group in enumerate(cache.kv_cache_groups)]
    found = Layout([group for group, _ in groups if group], math.lcm(*(tokens for _, tokens in groups)))
    if not found.full:
        raise Unsupported("the connector does not support models without any full attention")
    return found


def has_draft_layers(config: Any) -> bool:
    return config.speculative_config is not None and config.speculative_config.method not in LOOKUPS


def replicas(config: Any, cache: Any) -> int:
    """So many consecutive ranks have equal bytes. vLLM counts them only for MLA."""
    text, ranks = config.model_config.hf_text_config, config.parallel_config.tensor_parallel_size
    # Layers of other kinds may have more KV heads than the model names.
    alike = set(getattr(text, "layer_types", None) or ()) <= {"full_attention"} and not hasattr(text, "block_configs")
    if ranks > 1 and alike and len(cache.kv_cache_groups) == 1 and not has_draft_layers(config):
        return int(max(cache.kv_tp_replicas, ranks // config.model_config.get_total_num_kv_heads()))
    return int(cache.kv_tp_replicas)


def layers(found: Layout, cache: Any, tensors: dict[str, Any]) -> dict[int, list[Any]]:
    """The bytes of each group's layers, by page. A layer that reads another's cache is left out."""

    def of_group(names: Iterable[str]) -> list[Any]:
        own = {tensors[name].data_ptr(): tensors[name] for name in sorted(names)}
        # An attention kernel may cut each page into smaller ones.
        return [tensor.unflatten(0, (cache.num_blocks, -1)).view(torch.uint8) for tensor in own.values()]

    return {it.id: of_group(cache.kv_cache_groups[it.id].layer_names) for it in (*found.full, *found.partial)}


def name(config: Any, cache: Any, found: Layout, tensors: dict[str, Any]) -> str:
    """All that must be equal for two engines' bytes to be equal. A change loses the blocks that are stored."""
    model, modules = config.model_config, config.compilation_config.static_forward_context
    backends = sorted({modules[name].get_attn_backend().get_name() for name in tensors})
    shapes = [list(layer.shape[1:]) for group in layers(found, cache, tensors).values() for layer in group]
    details = [shapes, model.hf_text_config.to_dict().get("rope_parameters"), model.quantization]
    if len(cache.kv_cache_groups) > 1:
        states = config.cache_config.mamba_cache_dtype, config.cache_config.mamba_ssm_cache_dtype
        details += [found.full, found.partial, states, [sorted(it.layer_names) for it in cache.kv_cache_groups]]
    if any(group.state for group in found.partial):
        details.append(vllm.envs.VLLM_SSM_CONV_STATE_LAYOUT or "SD")
    if has_draft_layers(config):
        draft = config.speculative_config.draft_model_config
        details += [config.speculative_config.method, weights(draft.model, draft.revision)]
    if settings := getattr(model.multimodal_config, "mm_processor_kwargs", None):
        details.append(sorted(settings.items()))
    details = [details, str(model.dtype), weights(model.model, model.revision)]
    digest = hashlib.sha256(json.dumps(details, default=str).encode())
    return " ".join([f"vllm-{VERSION[0]}.{VERSION[1]}", *backends, str(cache.kv_cache_layout), digest.hexdigest()[:32]])


class Pool:
    """vLLM's pages by their ids."""

    def __init__(self, manager: Any) -> None:
        self._manager, self._pool = manager, manager.block_pool
        self._blocks = self._pool.blocks
        self.total: int = self._pool.num_gpu_blocks
        if not self._blocks[0].is_null:
            raise Unsupported("vLLM's block 0 is not its null block")
        # A method that has changed fails here, before anything is promised.
        pages = self.take(1)
        try:
            self.hold(pages)
            self.release(pages)
        finally:
            self.release(pages)
        self.table("", 0, range(0))

    def table(self, request_id: str, group: int, pages: range) -> list[int]:
        blocks = self._manager.get_blocks(request_id).blocks[group][pages.start : pages.stop]
        return [block.block_id for block in blocks] + [0] * (len(pages) - len(blocks))

    def available(self) -> int:
        return int(self._pool.get_num_free_blocks())

    def take(self, count: int) -> list[int]:
        return [block.block_id for block in self._pool.get_new_blocks(count)]

    def hold(self, pages: Iterable[int]) -> None:
        self._pool.touch([self._blocks[page] for page in pages])

    def release(self, pages: Iterable[int]) -> None:
        self._pool.free_blocks([self._blocks[page] for page in pages])

    def is_shared(self, page: int) -> bool:
        return bool(self._blocks[page].ref_cnt > 1)
