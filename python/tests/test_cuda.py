"""The CUDA copier on an emulated driver, or with DYNAMO_TEST_GPU=1 on the first GPU."""

import ctypes
import itertools
import math
import os
import random
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from ctypes import byref, c_size_t, c_void_p
from pathlib import Path
from unittest import mock

from dynamo_node import cuda

IS_REAL = bool(os.environ.get("DYNAMO_TEST_GPU"))
FOLDER = tempfile.TemporaryDirectory()
PAGES = 40
# A layer's shape and strides.
LAYOUTS = {
    "contiguous": ((PAGES, 2, 4096), (8192, 4096, 1)),
    "keys apart from values": ((PAGES, 2, 5008), (5008, PAGES * 5008, 1)),
    "heads before tokens": ((PAGES, 16, 4, 64), (4096, 64, 1024, 1)),
    "padded and unaligned": ((PAGES, 3, 37), (131, 41, 1)),
}


def emulator(version):
    file = Path(FOLDER.name, str(version), "libcuda.so")
    file.parent.mkdir()
    source = Path(__file__).parents[2] / "kernels/cuda/emulator/libcuda.cpp"
    flags = f"-std=c++20 -O1 -Wall -Werror -shared -fPIC -Wl,-soname,libcuda.so -DCUDA={version}".split()
    subprocess.run([os.environ.get("CXX", "c++"), *flags, "-o", file, source], check=True)
    return file


def call(name, *arguments):
    code = DRIVER[name](*arguments)
    assert code == 0, f"{name} returns {code}"


def made(name, *arguments):
    handle = c_void_p()
    call(name, byref(handle), *arguments)
    return handle


def setUpModule():
    global DRIVER, CONTEXT, ENGINE, METHODS
    DRIVER = ctypes.CDLL("libcuda.so.1" if IS_REAL else os.environ.get("EMULATOR") or str(emulator(13000)))
    call("cuInit", 0)
    CONTEXT = made("cuDevicePrimaryCtxRetain", 0)
    call("cuCtxSetCurrent", CONTEXT)
    ENGINE = made("cuStreamCreate", 1)
    has_batches = hasattr(DRIVER, "cuMemcpyBatchAsync") or hasattr(DRIVER, "cuMemcpyBatchAsync_v2")
    METHODS = [it for it in cuda.METHODS if has_batches or it != "batched"]


def fault(text):
    return mock.patch.dict(os.environ, DYNAMO_EMULATOR=text)


class Cache:
    """Layers on the GPU, and what they must hold."""

    def __init__(self, test, layout, layers=3, batch_pages=3, seed=0):
        (self.shape, self.strides), self.dice = layout, random.Random(seed)
        self.layer_bytes = 1 + sum((count - 1) * stride for count, stride in zip(*layout))
        self.starts = [16 + at * math.ceil(self.layer_bytes / 16 + 1) * 16 for at in range(layers + 1)]
        self.size, self.page_bytes = c_size_t(self.starts.pop()), layers * math.prod(self.shape[1:])
        self.memory, self.spare = made("cuMemAlloc_v2", self.size), made("cuMemAlloc_v2", self.size)
        self.event = made("cuEventCreate", 2)
        self.lane = cuda.Lane(0, batch_pages * self.page_bytes, threads=3)
        pieces = [it for start in self.starts for it in cuda.pieces(self.memory.value + start, *layout)]
        self.lane.add_group(7, self.shape[0], pieces)
        test.addCleanup(self.lane.close)

    def rows(self, pages):
        """Found index by index, not as `pieces` does."""
        for page, start, *indices in itertools.product(pages, self.starts, *map(range, self.shape[1:-1])):
            first = start + sum(at * stride for at, stride in zip([page, *indices], self.strides))
            yield slice(first, first + self.shape[-1])

    def step(self):
        """The engine begins to write all bytes anew. Returns its event."""
        self.expected = bytearray(self.dice.randbytes(self.size.value))
        call("cuCtxSynchronize")
        call("cuMemcpyHtoD_v2", self.spare, bytes(self.expected), self.size)
        call("cuCtxSynchronize")
        for _ in range(2000 if IS_REAL else 50):
            call("cuMemcpyDtoDAsync_v2", self.memory, self.spare, c_size_t(16), ENGINE)
        call("cuMemcpyDtoDAsync_v2", self.memory, self.spare, self.size, ENGINE)
        call("cuEventRecord", self.event, ENGINE)
        return self.event.value

    def read(self):
        call("cuCtxSynchronize")
        found = ctypes.create_string_buffer(self.size.value)
        call("cuMemcpyDtoH_v2", found, self.memory, self.size)
        return found.raw

    def is_right(self, method, save, count=PAGES // 2):
        """Copies random pages, whose bytes lie in DRAM in three spans, last to first and with gaps."""
        pages, total = self.dice.sample(range(self.shape[0]), count), count * self.page_bytes
        cuts = [0, *sorted(self.dice.sample(range(1, total), 2)), total]
        places = [(total - end + 8 * (3 - at), end - start) for at, (start, end) in enumerate(itertools.pairwise(cuts))]
        expected = bytearray(self.dice.randbytes(total + 32))
        self.host = ctypes.create_string_buffer(bytes(expected), len(expected))
        spans = [(ctypes.addressof(self.host) + start, size) for start, size in places]
        self.lane.copy(method, save, self.step(), 7, pages, spans)
        if save:
            saved = b"".join(self.expected[row] for row in self.rows(pages))
            for (start, size), cut in zip(places, cuts):
                expected[start : start + size] = saved[cut : cut + size]
        else:
            loaded, size = b"".join(expected[start : start + size] for start, size in places), self.shape[-1]
            for at, row in enumerate(self.rows(pages)):
                self.expected[row] = loaded[at * size : (at + 1) * size]
        return (self.host.raw, self.read()) == (expected, self.expected)


class Copies(unittest.TestCase):
    def test_each_method_moves_the_pages_of_each_layout_and_nothing_else(self):
        for (name, layout), method, save in itertools.product(LAYOUTS.items(), METHODS, (False, True)):
            cache = Cache(self, layout)
            for count in (1, 3, PAGES):
                self.assertTrue(cache.is_right(method, save, count), (name, method, save, count))

    def test_large_batches_and_many_small_pages(self):
        large = Cache(self, ((9, 700_001), (700_001, 1)), layers=1, batch_pages=4)
        small = Cache(self, ((3000, 16), (16, 1)), layers=1, batch_pages=3000)
        for method, save in itertools.product(METHODS, (False, True)):
            self.assertTrue(large.is_right(method, save, 9) and small.is_right(method, save, 2900), (method, save))

    def test_loads_and_saves_run_at_once_on_new_threads(self):
        def work(cache, save):
            call("cuCtxSetCurrent", CONTEXT)
            return all(cache.is_right(method, save) for method in METHODS * 5)

        caches = [Cache(self, LAYOUTS["contiguous"], seed=seed) for seed in (1, 2)]
        with ThreadPoolExecutor(2) as pool:
            self.assertEqual(list(pool.map(work, caches, (False, True))), [True, True])

    def test_pages_and_lengths_that_do_not_fit_are_refused(self):
        cache = Cache(self, LAYOUTS["contiguous"])
        for group, page, size in [(7, PAGES, cache.page_bytes), (7, 0, cache.page_bytes - 1), (8, 0, cache.page_bytes)]:
            with self.assertRaisesRegex(cuda.CudaError, "no such pages"):
                cache.lane.copy("plain", False, 0, group, [page], [(1, size)])
        with self.assertRaisesRegex(cuda.CudaError, "too scattered"):
            cuda.pieces(0, (1, 1 << 20), (1 << 21, 2))


class Faults(unittest.TestCase):
    def in_new_process(self, arguments, **variables):
        command, here = [sys.executable, *arguments], Path(__file__).parent
        ended = subprocess.run(command, env=os.environ | variables, cwd=here, capture_output=True, text=True, check=False)
        return ended.stderr

    def test_the_tests_catch_a_missing_event_a_wrong_stride_and_a_slot_that_is_reused_too_early(self):
        for text, save in itertools.product(["cuStreamWaitEvent:0", "stride", "cuEventSynchronize:0"], (False, True)):
            with fault(text):
                self.assertFalse(Cache(self, LAYOUTS["contiguous"]).is_right("kernel", save), (text, save))

    def test_an_error_in_mid_copy_is_told_and_leaves_no_work_behind(self):
        for method, function in [
            ("plain", "cuMemcpyHtoDAsync_v2"),
            ("batched", "cuMemcpyBatchAsync_v2"),
            ("kernel", "cuLaunchKernel"),
            ("plain", "cuEventSynchronize"),
        ]:
            cache = Cache(self, LAYOUTS["contiguous"])
            with fault(f"{function}:999:2"), self.assertRaisesRegex(cuda.CudaError, f"{function} failed.*nvidia-smi"):
                cache.is_right(method, False)
            # As torch would repeat it.
            call("cuMemcpyHtoD_v2", cache.memory, bytes(cache.size.value), cache.size)
            self.assertFalse(any(cache.read()), function)
            self.assertTrue(cache.is_right(method, False))

    def test_a_lane_that_cannot_open_says_why_and_holds_nothing(self):
        before = DRIVER.emulator_handles()
        for text, words in [
            ("cuInit:803", "update the NVIDIA driver"),
            ("cuMemHostRegister_v2:2", "locked memory"),
            ("cuMemAlloc_v2:2", "gpu-memory-utilization"),
            ("cuEventCreate:2:2", "free some memory"),
        ]:
            with fault(text), self.assertRaisesRegex(cuda.CudaError, words):
                cuda.Lane(0, 4096)
        cuda.Lane(0, 4096).close()
        self.assertEqual(DRIVER.emulator_handles(), before)

    def test_a_driver_that_refuses_the_kernels_still_copies(self):
        cache = Cache(self, LAYOUTS["contiguous"])
        with fault("cuModuleLoadData:222"):
            self.assertRaisesRegex(cuda.CudaError, "update the NVIDIA driver", cache.is_right, "kernel", True)
            self.assertTrue(cache.is_right("plain", True))

    def test_older_drivers(self):
        for version in (12040, 12080):
            said = self.in_new_process(["-m", "unittest", "test_cuda.Copies"], EMULATOR=str(emulator(version)))
            self.assertRegex(said, "\nOK\n$")

    def test_without_a_driver_or_a_gpu_it_says_so(self):
        script = "from dynamo_node import cuda; cuda.Lane(0, 4096)"
        self.assertRegex(self.in_new_process(["-c", script], CUDA_VISIBLE_DEVICES=""), "no NVIDIA driver|NO_DEVICE")


if IS_REAL:
    del Faults  # Only the emulator injects them.
