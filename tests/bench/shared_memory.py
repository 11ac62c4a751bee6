"""ffreduce against DeepSpeed's all-reduce through shared memory, both called from torch in the same processes.

    .cache/trainers/bin/python tests/bench/shared_memory.py [--ranks 2 4] [--rounds 7] [--json FILE]

DeepSpeed's operator bypasses torch.distributed, so ffreduce is timed both through that and through its backend object.
The sums are in place, and the sides take turns. A sample takes about 30 ms, and is timed by the slowest rank.
DeepSpeed only spins while it waits, so small sizes are left out where ranks outnumber cores.
"""

import argparse
import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import firefly  # noqa: F401  (It registers the backend.)
import torch
import torch.distributed as dist
from common import collective_bytes, on_ranks, spread, table, text, write

from reduce import SAMPLE_SECONDS, timed, turns

Samples = dict[tuple[str, int], dict[str, list[float]]]


def rank_main(rank: int, ranks: int, port: int, operator: ModuleType, rounds: int) -> Samples:
    torch.set_num_threads(1)
    os.environ.update(GLOO_SOCKET_IFNAME="lo", LOCAL_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=300))
    operator.initialize(ranks, rank)
    group, options = dist.new_group(backend="ffreduce"), dist.AllreduceOptions()
    assert isinstance(group, dist.ProcessGroup)
    backend: Any = group._get_backend(torch.device("cpu"))
    options.asyncOp = False

    def directly(tensor: torch.Tensor) -> None:
        if work := backend.allreduce([tensor], options):
            work.wait()

    sides: dict[str, Callable[[torch.Tensor], object]] = {
        "DeepSpeed": torch.ops.deepspeed.inference_all_reduce_,
        "torch.distributed": partial(dist.all_reduce, group=group),
        "backend": directly,
    }
    samples: Samples = {}
    for dtype in (torch.float32, torch.bfloat16):
        for size in collective_bytes(ranks):
            tensor, counts = torch.empty(size // dtype.itemsize, dtype=dtype), {}
            for side, all_reduce in sides.items():
                all_reduce(tensor.fill_(rank + 1))
                assert tensor[[0, -1]].tolist() == [ranks * (ranks + 1) / 2] * 2, f"{side} is wrong at {size} bytes"
                seconds, _ = timed(tensor.zero_(), all_reduce, 10 if size < 1 << 20 else 1)
                counts[side] = max(1, round(SAMPLE_SECONDS / seconds))
            times = samples[str(dtype).removeprefix("torch."), size] = {side: [] for side in sides}
            for number in range(rounds):
                for side in turns(sides, number):
                    times[side].append(timed(tensor, sides[side], counts[side])[0] * 1e6)
    dist.barrier()
    dist.destroy_process_group()
    if rank == 0:
        # DeepSpeed never removes its buffers.
        for buffer in Path("/dev/shm").glob(f"deepspeed_allreduce_buffer_{os.getuid()}_127.0.0.1_{port}_*"):
            buffer.unlink()
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if torch.backends.cpu.get_cpu_capability() == "AVX2":
        print("DeepSpeed is not measured: its operator needs AVX-512, which this CPU lacks")
        return
    from deepspeed.ops.op_builder.cpu import ShareMemCommBuilder

    # DeepSpeed compiles its operator with ninja at the first use.
    os.environ["PATH"] += os.pathsep + str(Path(__file__).resolve().parents[2] / ".venv/bin")
    operator, figures, rows = ShareMemCommBuilder().load(verbose=False), {}, []
    for ranks in args.ranks:
        for (dtype, size), times in on_ranks(ranks, rank_main, operator, args.rounds).items():
            theirs = times.pop("DeepSpeed")
            ratios = {side: spread([a / b for a, b in zip(ours, theirs, strict=True)]) for side, ours in times.items()}
            figures[f"{ranks} ranks, {size} bytes of {dtype}"] = {"deepspeed_us": spread(theirs), "ratios": ratios}
            rows.append([ranks, dtype, size, text(spread(theirs), 1), *map(text, ratios.values())])
    head = ["ranks", "type", "bytes", "DeepSpeed, µs", "torch.distributed", "backend"]
    table("all-reduce through torch: ffreduce's time relative to DeepSpeed's", head, rows)
    write(args.json, figures)


if __name__ == "__main__":
    main()
