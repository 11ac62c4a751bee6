"""A stand-in for CUDA and NCCL, on which torch's unmodified CUDA build runs without a GPU.

    python python/tests/cuda_standin COMMAND...

runs a command with the stand-in preloaded. docs/simulation.md#testing-without-a-gpu says what it models. The functions of this module
control it from inside such a command.
"""

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterator
from ctypes import c_uint64, c_void_p

import torch

ACTIVE = "FIREFLY_CUDA_STANDIN" in os.environ


@functools.cache
def library() -> ctypes.CDLL:
    loaded = ctypes.CDLL("libcuda.so.1")
    for counter in ("Contexts", "Kernels", "PageableBytes", "PinnedBytes"):
        getattr(loaded, f"standin{counter}").restype = c_uint64
    return loaded


def load_kernels() -> None:
    """Replaces torch's kernels now instead of at the first use of CUDA, so that forked ranks share the work."""
    library().standinLoadKernels()


def handle(stream: torch.cuda.Stream | None = None) -> c_void_p:
    return c_void_p((stream or torch.cuda.current_stream()).cuda_stream)


def hold(stream: torch.cuda.Stream | None = None) -> None:
    """Blocks a stream of the current device until `release`. The first launch of a kernel then blocks the host."""
    library().standinHold(handle(stream))


def release() -> None:
    """Unblocks all held streams."""
    library().standinRelease()


@contextlib.contextmanager
def held(stream: torch.cuda.Stream | None = None) -> Iterator[None]:
    hold(stream)
    try:
        yield
    finally:
        release()


def keep_busy(seconds: float, stream: torch.cuda.Stream | None = None) -> None:
    """Enqueues a slow kernel on a stream of the current device."""
    library().standinSleep(handle(stream), int(seconds * 1e6))


def set_delays(seed: int, max_seconds: float = 0.002) -> None:
    """Delays a quarter of all kernels and copies. The seed selects them and their delays."""
    library().standinSetDelays(c_uint64(seed), int(max_seconds * 1e6))


def set_one_queue(on: bool) -> None:
    """Makes each device run the work of all of its streams in enqueue order."""
    library().standinSetOneQueue(on)


def set_copy_rate(bytes_per_second: float) -> None:
    """Makes copies between host and device take time. 0 turns that off."""
    library().standinSetCopyRate(ctypes.c_double(bytes_per_second))


def set_spin(on: bool) -> None:
    """Makes host threads spin while they wait for the device, which is CUDA's default."""
    library().standinSetSpin(on)


def set_capturing(on: bool) -> None:
    """Makes all streams report that they are being captured into a graph."""
    library().standinSetCapturing(on)


def fail_registration(on: bool) -> None:
    """Makes cudaHostRegister fail."""
    library().standinFailRegistration(on)


def fail_queries(count: int) -> int:
    """Makes the next `count` event queries fail. Returns how many failures of the previous call were left."""
    return int(library().standinFailQueries(count))


def contexts() -> set[int]:
    """The devices on which this process has a context."""
    mask = library().standinContexts()
    return {device for device in range(mask.bit_length()) if mask >> device & 1}


def kernels() -> int:
    """The number of kernels launched so far, including NCCL's."""
    return int(library().standinKernels())


def pageable_bytes() -> int:
    """The bytes copied from or to pageable memory so far. Such copies block the host."""
    return int(library().standinPageableBytes())


def pinned_bytes() -> int:
    """The host memory that is pinned or registered now."""
    return int(library().standinPinnedBytes())
