"""Times each collective on two ranks through torch: on CPU tensors, and on the three ways that GPU tensors can take.

    LD_PRELOAD=target/dist/libffnccl.so python python/tests/cuda_standin python tests/bench/interfaces.py

CPUs do the CUDA stand-in's copies, so its columns compare the ways' costs on the host. They say nothing about a real GPU.
"""

import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from common import COLLECTIVE_BYTES, table

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / "python/tests" / name) for name in ("", "gpu")]
on_gpus = __import__("gpu_harness").on_gpus

RANKS, ROUNDS, SAMPLE_SECONDS = 2, 3, 0.03
# Each way's backend, device and FIREFLY_REDUCE_STREAMS.
WAYS = {
    "CPU": ("ffreduce", "cpu", "0"),
    "blocking": ("ffreduce", "cuda", "0"),
    "stream-ordered": ("ffreduce", "cuda", "1"),
    "routed": ("nccl", "cuda", "0"),
}
# From the whole tensor, a rank's block and another whole tensor to the call. The library routes the first three.
COLLECTIVES: dict[str, Callable[..., Callable[..., object]]] = {
    "all-reduce": lambda whole, *_: partial(dist.all_reduce, whole),
    "reduce-scatter": lambda whole, block, _: partial(dist.reduce_scatter_tensor, block, whole),
    "all-gather": lambda whole, block, _: partial(dist.all_gather_into_tensor, whole, block),
    "all-to-all": lambda whole, _, other: partial(dist.all_to_all_single, other, whole),
    "broadcast": lambda whole, *_: partial(dist.broadcast, whole, 0),
}
ROUTED = list(COLLECTIVES)[:3]


def seconds(call: Callable[[], object], repeats: int) -> float:
    """The slowest rank's mean."""
    dist.barrier()
    started = time.perf_counter()
    for _ in range(repeats):
        call()
    torch.cuda.synchronize()
    took = torch.tensor((time.perf_counter() - started) / repeats)
    dist.all_reduce(took, dist.ReduceOp.MAX)
    return took.item()


def measure(_rank: int) -> dict[tuple[str, str, int], dict[str, float]]:
    groups: dict[str, Any] = {}
    for way, (backend, device, streams) in WAYS.items():
        # A group reads the variable at its first collective.
        os.environ["FIREFLY_REDUCE_STREAMS"] = streams
        groups[way], ones = dist.new_group(backend=backend), torch.ones(1024, device=device)
        dist.all_reduce(ones, group=groups[way])
        assert ones.cpu().unique().tolist() == [RANKS], f"{way} is wrong"
    results = {}
    for dtype in (torch.float32, torch.bfloat16):
        for size in COLLECTIVE_BYTES[1:]:
            block = size // dtype.itemsize // RANKS
            tensors = {
                device: [torch.zeros(block * blocks, dtype=dtype, device=device) for blocks in (RANKS, 1, RANKS)]
                for device in ("cpu", "cuda")
            }
            for name, make in COLLECTIVES.items():
                ways = [way for way in WAYS if way != "routed" or name in ROUTED]
                calls = {way: partial(make(*tensors[WAYS[way][1]]), group=groups[way]) for way in ways}
                repeats = {way: max(1, round(SAMPLE_SECONDS / seconds(calls[way], 1))) for way in ways}
                rounds = [{way: seconds(calls[way], repeats[way]) for way in ways} for _ in range(ROUNDS)]
                medians = {way: statistics.median(times[way] for times in rounds) for way in ways}
                results[name, str(dtype).removeprefix("torch."), size] = medians
            del tensors, calls
            torch.cuda.empty_cache()
    return results


def main() -> None:
    os.environ.update(FIREFLY_NCCL="ffreduce", FIREFLY_NCCL_MIN_BYTES="1KiB", GLOO_SOCKET_IFNAME="lo")
    results = on_gpus(RANKS, measure, backend="gloo", watchdog=3600)[0]
    rows = [
        [*case, *(f"{times[way] * 1e6:.0f}" if way in times else "" for way in WAYS)]
        for case, times in sorted(results.items())
    ]
    table(f"collectives through torch on {RANKS} ranks, µs", ["collective", "type", "bytes", *WAYS], rows)


if __name__ == "__main__":
    main()
