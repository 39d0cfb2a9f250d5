"""vLLM's side of the connector. It was run with vLLM 0.32 and checked against the source of 0.35.

Loads are synchronous and promised only for blocks that the node holds in DRAM. vLLM hangs or gives wrong
answers after a failed load, so none may fail.
"""

import hashlib
import json
import re
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch  # type: ignore[import-not-found]
import vllm  # type: ignore[import-not-found]
from vllm.distributed.kv_transfer.kv_connector.v1 import base  # type: ignore[import-not-found]

from .scheduler import Copies, Scheduler
from .worker import Worker, keep_telling

VERSIONS = ((0, 32), (0, 35))
VERSION = tuple(int(number) for number in re.findall(r"\d+", vllm.__version__)[:2])

# Without this base, vLLM turns off its hybrid cache manager. Old versions have neither.
SupportsHMA: Any = getattr(base, "SupportsHMA", object)


@dataclass
class Plan(base.KVConnectorMetadata):  # type: ignore[misc]
    copies: list[Copies]


def unsupported(config: Any, cache: Any) -> str | None:
    """Why this engine's blocks cannot be shared."""
    if not VERSIONS[0] <= VERSION <= VERSIONS[1]:
        return f"the connector works with vLLM 0.32 to 0.35, not {vllm.__version__}; install one of those"
    parallel, groups = config.parallel_config, cache.kv_cache_groups
    kind = vllm.v1.kv_cache_interface.get_kv_cache_spec_kind(groups[0].kv_cache_spec).value if groups else None
    if len(groups) != 1 or kind not in ("full_attention", "mla_attention"):
        return "the connector does not support models with sliding windows or recurrent state"
    if parallel.world_size != parallel.tensor_parallel_size or parallel.decode_context_parallel_size > 1:
        return "the connector does not support pipeline or context parallelism; use tensor parallelism"
    if config.speculative_config is not None:
        return "the connector does not support speculative decoding; leave --speculative-config out"
    return None


def weights(model: Any) -> str:
    """A digest of samples from the weight files, so that models with one name do not share blocks."""
    digest, path = hashlib.sha256(), Path(model.model)
    if not path.exists():
        import huggingface_hub  # type: ignore[import-not-found]

        config = huggingface_hub.try_to_load_from_cache(model.model, "config.json", revision=model.revision)
        path = Path(config).parent if isinstance(config, str) else path
    files = [path] if path.is_file() else sorted(path.glob("*.safetensors")) or sorted(path.glob("*model*.bin"))
    for file in files:
        size = file.stat().st_size
        with file.open("rb", buffering=0) as opened:
            for sample in range(256):
                opened.seek(size * sample // 256)
                digest.update(opened.read(256))
    return digest.hexdigest() if files else f"{model.model}@{model.revision}"


class Layers:
    """A block's bytes are those of each layer in turn."""

    def __init__(self, tensors: dict[str, Any], blocks: int) -> None:
        # An attention kernel may cut each block into smaller ones.
        self._layers = [tensors[name].unflatten(0, (blocks, -1)).view(torch.uint8) for name in sorted(tensors)]
        self.sizes: list[int] = [layer[0].numel() for layer in self._layers]
        self.shapes = [list(layer.shape[1:]) for layer in self._layers]

    def _parts(self, memory: memoryview) -> Any:
        parts = torch.frombuffer(memory, dtype=torch.uint8).split(self.sizes)
        return zip(self._layers, (part.view(shape) for part, shape in zip(parts, self.shapes)))

    def load(self, block: int, source: memoryview) -> None:
        for layer, part in self._parts(source):
            layer[block].copy_(part)

    def save(self, block: int, target: memoryview) -> None:
        for layer, part in self._parts(target):
            part.copy_(layer[block])


class Connector(base.KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """vLLM makes one for its scheduler and one for each worker. Where it is unsupported, it does nothing."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> None:
        super().__init__(vllm_config, role, *([] if kv_cache_config is None else [kv_cache_config]))
        self._scheduler: Scheduler | None = None
        self._worker: Worker | None = None
        self._path = vllm_config.kv_transfer_config.get_from_extra_config("socket", None)
        if not isinstance(self._path, str):
            raise TypeError('kv_connector_extra_config needs "socket", the path that `dynamo-node status` names')
        self._why = unsupported(vllm_config, kv_cache_config)
        if self._why is None:
            self._group: int = vllm_config.parallel_config.data_parallel_index
            self._size: int = kv_cache_config.kv_cache_groups[0].kv_cache_spec.block_size
            if role == base.KVConnectorRole.SCHEDULER:
                self._scheduler = Scheduler(self._path, self._group, self._size)
        elif role == base.KVConnectorRole.SCHEDULER:
            keep_telling(self._path, self._why)

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    # In the scheduler.

    def on_new_request(self, request: Any) -> None:
        if self._scheduler is not None:
            self._scheduler.add(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        return (self._scheduler.match(request.request_id, num_computed_tokens) if self._scheduler else 0), False

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if self._scheduler is not None:
            self._scheduler.allocated(request.request_id, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Plan:
        if self._scheduler is None:
            return Plan([])
        tables = scheduler_output.kv_connector_block_state
        return Plan(self._scheduler.plan(scheduler_output.num_scheduled_tokens, lambda id: tables.get_block_ids(id)[0]))

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        if self._scheduler is not None:
            self._scheduler.finish(request.request_id)
        return False, None

    request_finished_all_groups = request_finished

    # In each worker.

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        if self._why is not None or self._worker is not None:
            return
        config, model = self._vllm_config, self._vllm_config.model_config
        try:
            layers = Layers(kv_caches, self._kv_cache_config.num_blocks)
            attention = config.compilation_config.static_forward_context
            backends = sorted({attention[name].get_attn_backend().get_name() for name in kv_caches})
            details = [layers.shapes, model.hf_text_config.to_dict().get("rope_parameters"), model.quantization]
            digest = hashlib.sha256(json.dumps([details, str(model.dtype), weights(model)], default=str).encode())
        except (AttributeError, KeyError, OSError, RuntimeError) as error:
            keep_telling(self._path, f"the connector cannot handle this model's KV cache ({error!r}); report that")
            return
        tags = [f"vllm-{VERSION[0]}.{VERSION[1]}", *backends, str(self._kv_cache_config.kv_cache_layout)]
        layout = {
            "block_tokens": self._size,
            "workers": config.parallel_config.tensor_parallel_size,
            "part_bytes": sum(layers.sizes),
            "dtype": f"{config.cache_config.cache_dtype} {next(iter(kv_caches.values())).dtype}",
            "name": " ".join([*tags, digest.hexdigest()[:32]]),
        }
        warnings.filterwarnings("ignore", "The given buffer is not writable", module=__name__)
        rank = vllm.distributed.get_tensor_model_parallel_rank()
        self._worker = Worker(self._path, self._group, rank, layout, layers)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        if self._worker is not None and self.has_connector_metadata():
            self._worker.load(self._get_connector_metadata().copies)

    def wait_for_layer_load(self, layer_name: str) -> None:
        pass

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        pass

    def wait_for_save(self) -> None:
        if self._worker is not None and self.has_connector_metadata():
            self._worker.save(self._get_connector_metadata().copies)
