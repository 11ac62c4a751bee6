"""The check of libffnccl.so: it times both routes, and stores the sizes from which ffreduce is faster."""

import ctypes
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ..backend import stats
from .measurement import Measurement, Settings, require, timed

__all__ = ["LIBRARY", "routes", "store_thresholds", "thresholds", "thresholds_file"]

LIBRARY = Path(__file__).parents[1] / "libffnccl.so"
_COLLECTIVES = ("all_reduce", "reduce_scatter", "all_gather")
_SIZES = (1 << 20, 4 << 20, 25 << 20, 128 << 20, 416 << 20)
"""They include DDP's bucket size and a layer of Llama 8B. The largest size is added."""
_LARGEST_SIZE_FACTOR = 8
"""It gives 2 GiB by default, which covers a layer of Llama 70B in bf16."""
_MAX_REPEATS = 10
_BYTES_PER_TIMING = 2 << 30
_MIN_SPEEDUP = 1.05
"""Smaller differences may be noise."""


def _prepare(name: str, size: int, group: Any) -> tuple[Callable[[], Any], torch.Tensor, torch.Tensor]:
    """Returns an asynchronous collective of bf16, its output, and the output's value after one call."""
    rank, world = dist.get_rank(), dist.get_world_size()
    block = max(1, size // 2 // world)
    # Only one rank contributes to each element, so that sums are exact on any number of ranks.
    indices = torch.arange(251 * world, device="cuda")
    values = indices.remainder(251).bfloat16()
    own = values * (indices.remainder(world) == rank)
    # Indices for the whole tensor would take four times its memory.
    total, whole = (each.repeat(block // 251 + 1)[: block * world] for each in (values, own))
    part = total[rank * block : (rank + 1) * block]
    if name == "all_reduce":
        return lambda: dist.all_reduce(whole, group=group, async_op=True), whole, total
    if name == "all_gather":
        return lambda: dist.all_gather_into_tensor(whole, part, group, async_op=True), whole, total
    output = torch.empty_like(part)
    return lambda: dist.reduce_scatter_tensor(output, whole, group=group, async_op=True), output, part


def _time_beside_computation(
    start: Callable[[], Any], compute: Callable[[], object], products: int, size: int
) -> float:
    """NCCL's kernels slow the computation down, and ffreduce's copies do not. Only their joint time shows that."""

    def step() -> None:
        work = start()
        for _ in range(products):
            compute()
        work.wait()

    return timed(step, max(2, min(_MAX_REPEATS, _BYTES_PER_TIMING // size)))


def routes(settings: Settings) -> Measurement:
    """Runs on torch's NCCL backend, with the library preloaded."""
    routed_bytes = ctypes.CDLL(None).ffnccl_routed_bytes
    routed_bytes.restype = ctypes.c_uint64
    groups: dict[str, Any] = {}
    os.environ["FIREFLY_NCCL_MIN_BYTES"] = "1"
    for route in ("nccl", "ffreduce"):
        os.environ["FIREFLY_NCCL"] = route  # a communicator reads it at its first collective
        groups[route] = dist.new_group()
        dist.all_reduce(torch.zeros(1, device="cuda"), group=groups[route])
    width = min(4096, max(8, settings.max_bytes >> 16))
    matrix = torch.ones(width, width, device="cuda", dtype=torch.bfloat16)

    def compute() -> object:
        return matrix @ matrix

    compute()
    product_seconds, result = timed(compute, _MAX_REPEATS), Measurement()
    own_group: Any = dist.new_group(backend="ffreduce")
    result.transport = stats(own_group)["transport"]
    largest = _LARGEST_SIZE_FACTOR * settings.max_bytes
    for name in _COLLECTIVES:
        for size in sorted({min(size, largest) for size in (*_SIZES, largest)}):
            products = 0
            for route, group in groups.items():
                start, output, expected = _prepare(name, size, group)
                before = routed_bytes()
                start().wait()
                require(torch.equal(output, expected), f"{name} of {size} bytes is wrong on the route {route}")
                require((routed_bytes() > before) == (route == "ffreduce"), f"{name} did not take the route {route}")
                if route == "nccl":  # as much computation as NCCL could hide
                    products = round(_time_beside_computation(start, compute, 0, size) / product_seconds)
                result.seconds[f"{name} {size} {route}"] = _time_beside_computation(start, compute, products, size)
                del start, output, expected  # before the next tensors are allocated
    return result


def thresholds(seconds: dict[str, float]) -> dict[str, int | None]:
    """For each collective, the smallest size from which ffreduce won at every size."""
    found: dict[str, int | None] = dict.fromkeys(_COLLECTIVES)
    for name in _COLLECTIVES:
        for size in sorted({int(case.split()[1]) for case in seconds}, reverse=True):
            if seconds[f"{name} {size} nccl"] < _MIN_SPEEDUP * seconds[f"{name} {size} ffreduce"]:
                break
            found[name] = size
    return found


def thresholds_file() -> Path:
    """The first file that reduce/src/stream/acceptance.rs reads."""
    directory = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    return Path(os.environ.get("FIREFLY_GPU_THRESHOLDS") or directory / "firefly/gpu-thresholds.json")


def store_thresholds(devices: list[dict[str, Any]], found: dict[str, int | None] | None, check: dict[str, Any]) -> None:
    """Replaces the entry of this hardware and number of work queues. `None` removes it."""
    local = sum(device["node"] == devices[0]["node"] for device in devices)
    hardware = {"gpu": devices[0]["name"], "ranks_per_node": local, "multi_node": local < len(devices)}
    queues = os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS", "8")

    def is_replaced(entry: dict[str, Any]) -> bool:
        return hardware.items() <= entry.items() and entry.get("queues", queues) == queues

    path = thresholds_file()
    try:
        entries = [entry for entry in json.loads(path.read_bytes()) if not is_replaced(entry)]
    except (FileNotFoundError, ValueError, TypeError, AttributeError):
        entries = []  # the library rejects a damaged file as a whole
    if found is not None:
        conditions = {
            "nodes": len({device["node"] for device in devices}),
            "transport": check.get("transport", ""),
            "queues": queues,
            "max_bytes": max((int(case.split()[1]) for case in check.get("seconds", ())), default=0),
        }
        entries.append(hardware | conditions | found)
    elif not path.exists():
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.{os.getpid()}")
    partial.write_text(json.dumps(entries, indent=2) + "\n")
    partial.replace(path)
