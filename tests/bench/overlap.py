"""How much of FSDP2's communication overlaps its backward pass, and what libffnccl.so adds to a forwarded call.

    LD_PRELOAD=target/release/libffnccl.so python python/tests/cuda_standin python tests/bench/overlap.py

The CUDA stand-in gives each layer's kernels and each layer's copies the same modelled time. Ratios say what a design
allows, and nothing about a real GPU.
"""

import ctypes
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / "python/tests" / name) for name in ("", "gpu")]
standin: Any = __import__("cuda_standin")
on_gpus = __import__("gpu_harness").on_gpus

RANKS, LAYERS, LAYER_BYTES, LAYER_SECONDS = 2, 16, 4 << 20, 0.15
# A rank copies a layer's gradient and its own parameters to the host, and the other parameters and its shard back.
COPY_RATE = (1 + 1 / RANKS + (RANKS - 1) / RANKS + 1 / RANKS) * LAYER_BYTES / LAYER_SECONDS
VARIANTS = {
    "ffreduce, blocking": ("ffreduce", {"FIREFLY_REDUCE_STREAMS": "0"}),
    "ffreduce, stream-ordered": ("ffreduce", {"FIREFLY_REDUCE_STREAMS": "1"}),
    "nccl, routed to ffreduce": ("nccl", {"FIREFLY_NCCL": "ffreduce"}),
}


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(LAYER_BYTES // 4))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        scaled = x * self.weight[:16]
        scaled.register_hook(lambda _: standin.keep_busy(LAYER_SECONDS))
        return scaled + 0


def backward_ratio(_rank: int) -> float:
    model, x = nn.Sequential(*(Layer() for _ in range(LAYERS))).cuda(), torch.ones(16, device="cuda")
    for module in (*model, model):
        fully_shard(module)
    seconds = []
    for _ in range(4):
        model.zero_grad()
        standin.set_copy_rate(0)
        output = model(x)
        torch.cuda.synchronize()
        standin.set_copy_rate(COPY_RATE)
        started = time.perf_counter()
        output.backward(x)
        torch.cuda.synchronize()
        seconds.append(time.perf_counter() - started)
    # The first pass loads kernels.
    return statistics.median(seconds[1:]) / (LAYERS * LAYER_SECONDS)


def added_nanoseconds(_rank: int) -> float:
    """Within a batch that is then dropped, so that no kernel runs. It includes the stand-in's event calls."""
    tensor, calls = torch.ones(1, device="cuda"), 20_000
    dist.all_reduce(tensor)
    backend: Any = dist.distributed_c10d._get_default_group()._get_backend(tensor.device)
    data, comm = ctypes.c_void_p(tensor.data_ptr()), ctypes.c_void_p(backend._comm_ptr())
    arguments = (data, data, ctypes.c_size_t(1), 7, 0, comm, None)

    def seconds(library: ctypes.CDLL) -> float:
        library.ncclGroupStart()
        started = time.thread_time()
        for _ in range(calls):
            library.ncclAllReduce(*arguments)
        took = time.thread_time() - started
        library.ncclGroupSimulateEnd(None)
        return took

    rounds = [seconds(ctypes.CDLL(None)) - seconds(ctypes.CDLL("libcuda.so.1")) for _ in range(9)]
    return statistics.median(rounds) / calls * 1e9


def main() -> None:
    print("FSDP2's backward pass, relative to its kernels alone")
    for name, (backend, variables) in VARIANTS.items():
        os.environ.update(variables)
        print(f"  {name}: {max(on_gpus(RANKS, backward_ratio, backend=backend)):.2f}")
    print("CPU time that the library adds to a forwarded call")
    for route in ("nccl", "ffreduce"):
        os.environ["FIREFLY_NCCL"] = route
        print(f"  FIREFLY_NCCL={route}: {max(on_gpus(RANKS, added_nanoseconds, backend='nccl')):.0f} ns")


if __name__ == "__main__":
    main()
