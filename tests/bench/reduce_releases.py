"""All-reduce speed of CPU tensors through torch, as a ratio to an earlier release, interleaved in one run.

    reduce_releases.py --before DIR [--ranks 2] [--rounds 31] [--json FILE]

DIR has the earlier Python package, as `pip install --no-deps --target DIR` leaves it.
"""

import argparse
import statistics
import time
from contextlib import closing
from pathlib import Path

from common import spread, table, text, write
from turns import Ranks, serve

# Bytes, and operations per sample.
SIZES = {4 << 10: 3000, 1 << 20: 200, 16 << 20: 16, 64 << 20: 4}


def rank_main() -> None:
    import torch
    import torch.distributed as dist

    dist.init_process_group("ffreduce")
    tensors = {size: torch.zeros(size // 4) for size in SIZES}

    def measure(request: str) -> list[float]:
        tensor, count = tensors[int(request)], SIZES[int(request)]
        dist.barrier()
        began = time.perf_counter()
        for _ in range(count):
            dist.all_reduce(tensor)
        return [(time.perf_counter() - began) / count]

    serve(measure)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, required=True)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=31)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        return rank_main()
    if not (args.before / "firefly").is_dir():
        parser.error(f"{args.before} has no package named firefly")
    command, rows, result = [__file__, "--rank", "--before", str(args.before)], [], {}
    for transport, environment in (("shared memory", {}), ("TCP", {"NCCL_SHM_DISABLE": "1"})):
        earlier = environment | {"PYTHONPATH": str(args.before)}
        with (
            closing(Ranks(command, args.ranks, earlier)) as before,
            closing(Ranks(command, args.ranks, environment)) as now,
        ):
            for size in SIZES:
                seconds: dict[Ranks, list[float]] = {before: [], now: []}
                for number in range(args.rounds + 1):
                    for side in (before, now) if number % 2 else (now, before):
                        seconds[side].append(max(side.measure(str(size)))[0])
                # The first round warms up.
                old, new = seconds[before][1:], seconds[now][1:]
                ratio = result[f"{transport} {size}"] = spread([a / b for a, b in zip(old, new, strict=True)])
                rows.append([transport, size, *(f"{1e6 * statistics.median(s):.1f}" for s in (old, new)), text(ratio)])
    columns = ["transport", "bytes", "before, us", "now, us", "speed ratio (target 0.97)"]
    table(f"All-reduce on {args.ranks} ranks", columns, rows)
    write(args.json, {"ratios": result})


if __name__ == "__main__":
    main()
