"""Copies pages in batches, on a stream for each direction: with the CUDA copier if it tests well, else with torch."""

import itertools
import math
import mmap
import os
import sys
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch  # type: ignore[import-not-found]

from . import cuda
from .layout import Format, Layout, Unit
from .session import Memory
from .worker import Mismatch

# Of one batch, unless a page is larger.
BATCH_BYTES = 32 << 20
CUDA_BATCH_BYTES = 16 << 20
# The self-test loads more than the CUDA copier's ring holds, and reads so many of these pages back.
TEST_BATCHES, TEST_SAMPLES = 6, 24
TORCH = "torch"
# One page in so many is read back.
CHECK_EVERY = 1000

warnings.filterwarnings("ignore", "The given buffer is not writable", module=__name__)


def _widest(layers: Sequence[Any]) -> Any:
    """The widest integer that all layers can be viewed as; torch's indexing copies one element at a time."""
    for dtype in (torch.int64, torch.int32, torch.int16):
        with suppress(RuntimeError):
            for layer in layers:
                layer.view(dtype)
            return dtype
    return torch.uint8


class Copier:
    """A page's bytes are those of each layer of its group in turn."""

    def __init__(self, layout: Layout, layers: dict[int, list[Any]], check_saves: bool) -> None:
        """`layers` are bytes, with the pages as their first dimension."""
        self._bytes, self._check_saves = layers, check_saves
        self.format = Format(layout, {id: sum(it[0].numel() for it in group) for id, group in layers.items()})
        every = [layer for group in layers.values() for layer in group]
        self._dtype, self._device = _widest(every), every[0].device
        self._layers = {id: [layer.view(self._dtype) for layer in group] for id, group in layers.items()}
        self._api = torch.get_device_module(self._device)
        sizes = self.format.page_bytes.values()
        self._batch_bytes = max(BATCH_BYTES, *sizes)
        self._common = math.gcd(*sizes)
        self._lanes = {save: self._lane() for save in (False, True)}
        self._unchecked = {save: CHECK_EVERY for save in (False, True)}
        self._cuda_batch_bytes = max(CUDA_BATCH_BYTES, *sizes)
        self._cuda: dict[bool, cuda.Lane] = {}
        # The GB/s of each path that has passed the self-test.
        self._speeds: dict[str, float] = {}
        self._path = TORCH
        # For the node: the path, its speed, why the CUDA copier has failed, and the methods that the driver refuses.
        self.report: dict[str, Any] = {"refused": []}

    def _lane(self) -> tuple[Any, Any, Any]:
        """A stream, and a buffer on the device and in page-locked memory."""
        shape = (self._batch_bytes // self._dtype.itemsize,)
        near = torch.empty(shape, dtype=self._dtype, device=self._device)
        if self._device.type == "cpu":
            return self._api.Stream(), near, near
        return self._api.Stream(self._device), near, torch.empty(shape, dtype=self._dtype, pin_memory=True)

    def mark(self) -> Any:
        event = self._api.Event()
        event.record(self._api.current_stream(self._device))
        return event

    def copy(self, unit: Unit, memory: Memory, save: bool, after: Any) -> None:
        # A new thread's device is GPU 0. Going back to it after a copy would make a context there for each rank.
        self._api.set_device(self._device)
        for group, pages, offsets in self.format.places(unit):
            path = self._path
            try:
                self._copy(path, group, pages, offsets, unit.slots, memory, save, after)
            except cuda.CudaError as error:
                # The worker repeats the copy.
                self._use(TORCH, str(error))
                raise
            self._unchecked[save] += len(pages)
            if pages and self._unchecked[save] >= CHECK_EVERY and (self._check_saves or not save):
                self._unchecked[save] = 0
                with self._api.stream(self._lanes[save][0]):
                    self._check(group, pages[-1], offsets[-1], unit.slots, memory, path)
        if save:
            # The slots may hold bytes of another prompt.
            for part in self._parts(self.format.padding(unit), unit.slots, memory):
                part.zero_()

    def _use(self, path: str, why: str | None) -> None:
        self._path = path
        self.report.update(path=path if path == TORCH else f"cuda-{path}", gb_s=round(self._speeds[path], 2), why=why)

    def _spans(self, span: range, slots: list[int], memory: Memory) -> Iterator[tuple[int, int]]:
        """Where these bytes of a unit begin in `memory`, and how many they are, slot by slot."""
        size = self.format.part_bytes
        for at in range(span.start // size, math.ceil(span.stop / size)):
            first, end = max(span.start, at * size), min(span.stop, (at + 1) * size)
            yield slots[at] * memory.stride + memory.offset + first - at * size, end - first

    def _parts(self, span: range, slots: list[int], memory: Memory) -> list[Any]:
        pool = torch.frombuffer(memory.bytes, dtype=torch.uint8)
        return [pool[start : start + count] for start, count in self._spans(span, slots, memory)]

    def _page(self, group: int, page: int) -> Any:
        """Read in the plainest way."""
        return torch.cat([layer[page].flatten().cpu() for layer in self._bytes[group]])

    def _check(self, group: int, page: int, offset: int, slots: list[int], memory: Memory, path: str) -> None:
        span = range(offset, offset + self.format.page_bytes[group])
        if not torch.equal(self._page(group, page), torch.cat(self._parts(span, slots, memory))):
            # The node looks for these words, and restarts the engine with torch's copies.
            by = "" if path == TORCH else " by the CUDA copier"
            raise Mismatch(f"page {page} of cache group {group} differs from its copy{by}")

    def _copy(
        self,
        path: str,
        group: int,
        pages: list[int],
        offsets: list[int],
        slots: list[int],
        memory: Memory,
        save: bool,
        after: Any,
    ) -> None:
        if path == TORCH:
            return self._copy_with_torch(group, pages, offsets, slots, memory, save, after)
        size, base = self.format.page_bytes[group], torch.frombuffer(memory.bytes, dtype=torch.uint8).data_ptr()
        spans = [span for offset in offsets for span in self._spans(range(offset, offset + size), slots, memory)]
        if any(start + count > len(memory.bytes) for start, count in spans):
            raise IndexError("a slot lies beyond the node's memory")
        # On the CPU, the work before a mark is done.
        event = 0 if self._device.type == "cpu" else after.cuda_event
        self._cuda[save].copy(path, save, event, group, pages, [(base + start, count) for start, count in spans])

    def _copy_with_torch(
        self, group: int, pages: list[int], offsets: list[int], slots: list[int], memory: Memory, save: bool, after: Any
    ) -> None:
        (stream, near, far), layers = self._lanes[save], self._layers[group]
        size, part, width = self.format.page_bytes[group], self.format.part_bytes, self._dtype.itemsize
        # Every page and every part of a slot begins at a multiple of `row` bytes, so one call moves a whole batch.
        row = math.gcd(self._common, memory.stride)
        pool = torch.frombuffer(memory.bytes, dtype=self._dtype).view(-1, row // width)
        starts, each = torch.tensor(slots) * memory.stride + memory.offset, self._batch_bytes // size
        with torch.inference_mode(), self._api.stream(stream):
            after.wait(stream)
            for first in range(0, len(pages), each):
                ids = torch.tensor(pages[first : first + each]).to(self._device)
                places = (torch.tensor(offsets[first : first + each])[:, None] + torch.arange(0, size, row)).flatten()
                rows = (starts[places // part] + places % part) // row
                device, host = (it[: len(ids) * size // width].view(len(ids), -1) for it in (near, far))
                parts = device.split([layer[0].numel() for layer in layers], dim=1)
                if save:
                    for layer, target in zip(layers, parts):
                        target.copy_(layer.index_select(0, ids).flatten(1))
                    host.copy_(device, non_blocking=True)
                else:
                    torch.index_select(pool, 0, rows, out=host.view(len(rows), -1))
                    device.copy_(host, non_blocking=True)
                    for layer, source in zip(layers, parts):
                        layer.index_copy_(0, ids, source.unflatten(1, layer.shape[1:]))
                done = self._api.Event()
                done.record(stream)
                done.synchronize()
                if save:
                    pool.index_copy_(0, rows, host.view(len(rows), -1))

    def self_test(self) -> None:
        """Tries each path while the cache is empty, and takes the fastest. Raises if torch's copies are wrong."""
        self._speeds[TORCH], why = self._test(TORCH), None
        is_nvidia = self._device.type == "cuda" and torch.version.hip is None
        wanted = os.environ.get("DYNAMO_COPIER", "")
        if wanted not in ("", TORCH, "cuda"):
            why = f"DYNAMO_COPIER is {wanted!r}; set it to torch or cuda, or unset it"
        elif wanted == "cuda" or (is_nvidia and not wanted):
            # The node looks for these two lines. If the engine dies between them, it restarts it with torch's copies.
            print("INFO dynamo-node tests its CUDA copier", file=sys.stderr, flush=True)
            try:
                self._test_cuda()
            except (cuda.CudaError, Mismatch) as error:
                why = f"{error}; report this" if isinstance(error, Mismatch) else str(error)
                self._cuda.clear()
                self._zero()
                # An error can ruin torch's context too.
                self._speeds = {TORCH: self._test(TORCH)}
            print("INFO dynamo-node has tested its CUDA copier", file=sys.stderr, flush=True)
        paths = [path for path in self._speeds if path != TORCH or wanted != "cuda"] or [TORCH]
        self._use(max(paths, key=self._speeds.__getitem__), why)
        if self._path == TORCH:
            self._cuda.clear()

    def _test_cuda(self) -> None:
        for save in (False, True):
            lane = self._cuda[save] = cuda.Lane(self._device.index or 0, self._cuda_batch_bytes)
            for group, layers in self._bytes.items():
                pieces = [it for layer in layers for it in cuda.pieces(layer.data_ptr(), layer.shape, layer.stride())]
                lane.add_group(group, len(layers[0]), pieces)
        for method in cuda.METHODS[1:]:
            try:
                self._speeds[method] = self._test(method)
            except cuda.CudaError as error:
                self.report["refused"].append(f"cuda-{method} is not available: {error}")
                self._zero()
        # Last, so that it also shows whether a refusal has ruined the context.
        self._speeds["plain"] = self._test("plain")

    def _zero(self) -> None:
        """A test that ends early leaves its patterns."""
        with torch.inference_mode():
            for layer in itertools.chain(*self._bytes.values()):
                layer.zero_()

    def _test(self, path: str) -> float:
        """Saves and loads patterns, and leaves zeros. Returns the GB/s of a load."""
        most = self._batch_bytes if path == TORCH else TEST_BATCHES * self._cuda_batch_bytes
        with torch.inference_mode():
            loads = [self._test_group(path, group, most) for group in self._bytes]
        return sum(count for count, _ in loads) / sum(seconds for _, seconds in loads) / 1e9

    def _test_group(self, path: str, group: int, most: int) -> tuple[int, float]:
        """Returns the bytes and the seconds of a load of at most so many bytes."""
        layers, size, random = self._bytes[group], self.format.page_bytes[group], torch.Generator().manual_seed(0)
        total = len(layers[0])
        few = sorted({1, total // 2, total - 1}, reverse=True)
        # Not in order, so that they are as scattered as those of a prompt.
        many = list(range(1, min(total, 1 + most // size)))[::-1]
        offsets = [at * size for at in range(max(len(few), len(many)))]
        slots = list(range(math.ceil(len(offsets) * size / self.format.part_bytes)))[::-1]
        stride = -(-self.format.part_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
        memory = Memory(memoryview(mmap.mmap(-1, len(slots) * stride)), stride, 0)
        words = torch.frombuffer(memory.bytes, dtype=torch.int64)

        def copy(pages: list[int], save: bool, samples: int) -> None:
            self._copy(path, group, pages, offsets[: len(pages)], slots, memory, save, self.mark())
            for at in range(0, len(pages), math.ceil(len(pages) / samples)) if samples else ():
                self._check(group, pages[at], offsets[at], slots, memory, path)

        beside = {page + step for page in few for step in (-1, 1)} - {total, *few}
        before = [self._page(group, page) for page in beside]
        patterns = [
            (layer[page], torch.randint(256, layer.shape[1:], dtype=torch.uint8, generator=random).to(self._device))
            for layer in layers
            for page in few
        ]
        # The patterns come after slow work, so a save that does not wait for the mark misses them.
        for _ in range(0 if self._device.type == "cpu" else 500):
            self._lanes[True][1].zero_()
        for page, pattern in patterns:
            page.copy_(pattern)
        copy(few, True, len(few))
        words.random_(-(2**63), None, generator=random)
        copy(few, False, len(few))
        if not all(torch.equal(old, self._page(group, page)) for page, old in zip(beside, before)):
            raise Mismatch(f"a load into cache group {group} has changed other pages")
        copy(many, False, TEST_SAMPLES)
        # A pattern can be NaN, which would spread.
        words.zero_()
        copy(few, False, 0)
        began = time.perf_counter()
        copy(many, False, 0)
        return len(many) * size, time.perf_counter() - began
