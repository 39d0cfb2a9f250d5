"""vLLM's hooks for the connector. They ran with vLLM 0.32, and against the classes of 0.33 to 0.35."""

import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import vllm  # type: ignore[import-not-found]
from vllm.distributed.kv_transfer.kv_connector.v1 import base  # type: ignore[import-not-found]

from . import vllm_cache
from .copier import Copier
from .layout import Layout
from .scheduler import Copy, Scheduler
from .session import keep_telling
from .worker import Worker

# Without this base, vLLM turns off its hybrid cache manager. Old versions have neither.
SupportsHMA: Any = getattr(base, "SupportsHMA", object)
WorkerMetadata: Any = getattr(base, "KVConnectorWorkerMetadata", object)


@dataclass
class Plan(base.KVConnectorMetadata):  # type: ignore[misc]
    copies: list[Copy]


@dataclass
class Report(WorkerMetadata):  # type: ignore[misc]
    """The numbers of the copies that have ended, once for each worker."""

    numbers: list[int]

    def aggregate(self, other: "Report") -> "Report":
        return Report(self.numbers + other.numbers)


def _reads_by_nixl(params: dict[str, Any]) -> bool:
    """Whether NixlConnector, which is asked next, loads the prompt. It would not notice blocks that were reused."""
    if "dynamo_node_until" in params and time.time() >= params["dynamo_node_until"]:
        params["do_remote_prefill"] = False
    return bool(params.get("do_remote_prefill"))


class Connector(base.KVConnectorBase_V1, SupportsHMA):  # type: ignore[misc]
    """vLLM makes one for its scheduler and one for each worker. Where it is unsupported, it does nothing."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any = None) -> None:
        super().__init__(vllm_config, role, *([] if kv_cache_config is None else [kv_cache_config]))
        self._scheduler: Scheduler | None = None
        self._worker: Worker | None = None
        self._tensors: dict[str, Any] = {}
        self._ended: list[int] = []
        self._path = vllm_config.kv_transfer_config.get_from_extra_config("socket", None)
        if not isinstance(self._path, str):
            raise TypeError('kv_connector_extra_config needs "socket", the path that `dynamo-node status` names')
        self._off = False
        with self._guard():
            self._layout: Layout = vllm_cache.layout(vllm_config, kv_cache_config)
            self._group: int = vllm_config.parallel_config.data_parallel_index
            self._workers: int = vllm_config.parallel_config.tensor_parallel_size

    @contextmanager
    def _guard(self) -> Iterator[None]:
        """Whatever goes wrong within switches the connector off, and the engine goes on."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the node reports it
            why = str(error)
            if not isinstance(error, vllm_cache.Unsupported):
                where = traceback.extract_tb(error.__traceback__)[-1].name
                why = f"the connector does not work with this vLLM {vllm.__version__} ({error!r} in {where})"
                why += "; use a release that docs/engines.md names, or report this"
            self._off = True
            if self._scheduler is None:
                keep_telling(self._path, why)
            else:
                self._scheduler.switch_off(why)

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: Any) -> bool:
        """The node names a block by its own tokens. That costs only accepted drafts."""
        return False

    # In the scheduler. When it is off it knows no request, but still counts the copies under way.

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        if not self._off:
            with self._guard():
                pool, drafts = vllm_cache.Pool(kv_cache_manager), self._vllm_config.speculative_config is not None
                self._scheduler = Scheduler(self._path, self._group, self._layout, pool, self._workers, drafts)

    def on_new_request(self, request: Any) -> None:
        if self._scheduler is not None and not self._off:
            with self._guard():
                self._scheduler.add(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens: int | None = 0
        if self._scheduler is not None and not self._off:
            with self._guard():
                tokens = self._scheduler.match(request.request_id, num_computed_tokens)
        if tokens is not None and _reads_by_nixl(request.kv_transfer_params or {}):
            return 0, False
        return tokens, bool(tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        # Not guarded: the engine would wait for ever for a promised load.
        if self._scheduler is not None:
            self._scheduler.allocated(request.request_id, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Plan:
        if self._scheduler is None:
            return Plan([])
        if not self._off:
            with self._guard():
                states = scheduler_output.kv_connector_block_state.boundary_state_offloads
                self._scheduler.plan(scheduler_output.num_scheduled_tokens, states)
        return Plan(self._scheduler.take())

    def update_connector_output(self, connector_output: Any) -> None:
        if self._scheduler is not None:
            with self._guard():
                report = connector_output.kv_connector_worker_meta
                self._scheduler.done(report.numbers if report else ())

    def has_pending_push_work(self) -> bool:
        return self._scheduler is not None and self._scheduler.is_busy()

    def has_pending_block_frees(self) -> bool:
        if self._scheduler is not None and not self._off:
            with self._guard():
                return self._scheduler.make_room()
        return False

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        if self._scheduler is not None and not self._off:
            with self._guard():
                self._scheduler.finish(request.request_id)
        return False, None

    request_finished_all_groups = request_finished

    # In each worker.

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        self._tensors = kv_caches
        if not hasattr(base.KVConnectorBase_V1, "on_kv_cache_ready"):
            self.on_kv_cache_ready()

    def on_kv_cache_ready(self) -> None:
        if self._off or self._worker is not None:
            return
        with self._guard():
            config, cache, tensors = self._vllm_config, self._kv_cache_config, self._tensors
            # A draft layer may write a full page again.
            check_saves = not vllm_cache.has_draft_layers(config)
            copier = Copier(self._layout, vllm_cache.layers(self._layout, cache, tensors), check_saves)
            layout = {
                "block_tokens": self._layout.block_tokens,
                "workers": self._workers,
                "replicas": vllm_cache.replicas(config, cache),
                "part_bytes": copier.format.part_bytes,
                "pieces": copier.format.pieces,
                "dtype": f"{config.cache_config.cache_dtype} {next(iter(tensors.values())).dtype}",
                "name": vllm_cache.name(config, cache, self._layout, tensors),
            }
            hello = {"group": self._group, "rank": vllm.distributed.get_tensor_model_parallel_rank(), "layout": layout}
            copier.self_test()
            self._worker = Worker(self._path, {**hello, "copier": copier.report}, copier)

    def wait_for_save(self) -> None:
        """Comes once in each step, after its work has begun."""
        if self._worker is not None and self.has_connector_metadata():
            self._worker.start(self._get_connector_metadata().copies)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        copies = self._worker.finished() if self._worker else []
        self._ended += [copy.number for copy in copies]
        return None, {copy.request for copy in copies if copy.request is not None}

    def build_connector_worker_meta(self) -> Report | None:
        ended, self._ended = self._ended, []
        return Report(ended) if ended else None

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        pass

    def wait_for_layer_load(self, layer_name: str) -> None:
        pass

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        pass
