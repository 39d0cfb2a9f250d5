"""The CUDA copier of kernels/cuda. It needs no torch."""

import ctypes
import itertools
import math
import os
import weakref
from array import array
from collections.abc import Iterable, Sequence
from ctypes import c_bool, c_int32, c_size_t, c_uint32, c_void_p
from functools import cache
from pathlib import Path
from typing import Any

# In the order of `Method` in lane.rs.
METHODS = ("plain", "batched", "kernel")
# With more, a page is hardly contiguous anywhere.
PIECES_MAX = 1 << 18
# One moves about 5 GB/s between the ring and the node's memory.
THREADS_MAX = 8

# The address in page 0, the stride between pages, and the length.
Piece = tuple[int, int, int]


class CudaError(Exception):
    """Has a cause and a remedy."""


@cache
def _library() -> ctypes.CDLL:
    """The node writes it beside this file. In the wheel, it is a part of the native module."""
    folder = Path(__file__).parent
    file = next(itertools.chain(folder.glob("libcuda_copier.so"), folder.glob("router*.so")), None)
    if file is None:
        raise CudaError(f"its library is not in {folder}; install the package dynamo-node with pip")
    try:
        library = ctypes.CDLL(str(file))
    except OSError as error:
        raise CudaError(f"{error}; build dynamo-node on a system no newer than the engine's") from error
    functions: dict[str, list[Any]] = {
        "open": [c_int32, c_size_t, c_size_t],
        "add_group": [c_uint32, c_uint32, c_void_p, c_size_t],
        "copy": [c_uint32, c_bool, c_void_p, c_uint32, c_void_p, c_size_t, c_void_p, c_size_t],
        "close": [],
    }
    for name, arguments in functions.items():
        function = getattr(library, f"dynamo_lane_{name}")
        function.argtypes, function.restype = [c_void_p, *arguments], ctypes.c_char_p
    return library


def _check(error: bytes | None) -> None:
    if error is not None:
        raise CudaError(error.decode())


def pieces(address: int, shape: Sequence[int], strides: Sequence[int]) -> list[Piece]:
    """The contiguous parts of a page, in the order of its elements. The tensor has bytes, and pages first."""
    inner, size = [(count, stride) for count, stride in zip(shape[1:], strides[1:]) if count > 1], 1
    while inner and inner[-1][1] == size:
        size *= inner.pop()[0]
    if math.prod(count for count, _ in inner) > PIECES_MAX:
        raise CudaError("the pages of this cache are too scattered; choose another attention backend")
    offsets = itertools.product(*([at * stride for at in range(count)] for count, stride in inner))
    return [(address + sum(parts), strides[0], size) for parts in offsets]


class Lane:
    """A stream and its page-locked ring. One thread uses it at a time."""

    def __init__(self, device: int, batch_bytes: int, threads: int = 0) -> None:
        self._lane = c_void_p()
        threads = threads or min(len(os.sched_getaffinity(0)) // 4, THREADS_MAX)
        _check(_library().dynamo_lane_open(ctypes.byref(self._lane), device, batch_bytes, threads))
        self.close = weakref.finalize(self, _library().dynamo_lane_close, self._lane)
        # Another thread may still be copying then.
        self.close.atexit = False

    def add_group(self, group: int, pages: int, parts: Iterable[Piece]) -> None:
        table = array("Q", itertools.chain.from_iterable(parts))
        _check(_library().dynamo_lane_add_group(self._lane, group, pages, table.buffer_info()[0], len(table) // 3))

    def copy(
        self, method: str, save: bool, after: int, group: int, pages: Sequence[int], spans: Iterable[tuple[int, int]]
    ) -> None:
        """`after` is a CUDA event or 0. `spans` are the addresses and lengths of the pages' bytes in DRAM."""
        if pages:
            ids, host = array("I", pages), array("Q", itertools.chain.from_iterable(spans))
            lists = *ids.buffer_info(), host.buffer_info()[0], len(host) // 2
            _check(_library().dynamo_lane_copy(self._lane, METHODS.index(method), save, after, group, *lists))
