#!/usr/bin/env python3
"""All-reduces of ranks on one machine against Open MPI through shared memory, interleaved.

    tests/bench/mpi.py --ff FF [--ranks 2 4 8] [--rounds 7] [--json FILE]

Both sides are programs without Python or torch: `ff reduce perf`, which calls the library as its C ABI does, and
mpi.c. f32, out of place, the slowest rank's mean over the repeats of a round. Small messages are left out where ranks
outnumber cores: both sides then measure the kernel's scheduler.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import common

SMALL = [4, 1 << 10, 4 << 10, 16 << 10, 64 << 10]
LARGE = [1 << 20, 16 << 20, 64 << 20, 256 << 20]


def output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)} ended with {done.returncode}:\n{done.stderr}")
    return done.stdout


def mpi(program: Path, ranks: int, repeats: int, sizes: list[int]) -> dict[int, float]:
    environment = ["--allow-run-as-root", "--oversubscribe", "--mca", "btl", "self,vader", "-n", str(ranks)]
    lines = output(["mpirun", *environment, str(program), str(repeats), *map(str, sizes)]).splitlines()
    return {int(line.split()[0]): float(line.split()[1]) for line in lines}


def ours(ff: str, ranks: int, repeats: int, sizes: list[int]) -> dict[int, float]:
    times = {}
    for size in sizes:
        warmup = (repeats + 4) // 5
        arguments = f"reduce perf all_reduce --json -c 0 -g {ranks} -b {size} -e {size} -n {repeats} -w {warmup}"
        row = json.loads(output([ff, *arguments.split()]))["results"][0]["rows"][0]
        times[size] = row["out_of_place"]["time_us"]
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True, help="path of the ff binary")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    ff = os.path.abspath(args.ff)
    rows, results = [], {}
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder) / "mpi"
        output(["mpicc", "-O2", "-o", str(program), str(Path(__file__).with_name("mpi.c"))])
        for ranks in args.ranks:
            pairs: dict[int, list[tuple[float, float]]] = {}
            for _ in range(args.rounds):
                for repeats, sizes in ((2000, SMALL), (5, LARGE)):
                    if sizes is SMALL and ranks > (os.cpu_count() or 1):
                        continue
                    theirs, mine = mpi(program, ranks, repeats, sizes), ours(ff, ranks, repeats, sizes)
                    for size in sizes:
                        pairs.setdefault(size, []).append((theirs[size], mine[size]))
            for size, measured in pairs.items():
                times = [common.spread([pair[side] for pair in measured]) for side in (0, 1)]
                ratio = common.spread([mine / theirs for theirs, mine in measured])
                results[f"{ranks} ranks, {size} bytes"] = {"mpi_us": times[0], "ffreduce_us": times[1], "ratio": ratio}
                rows.append([ranks, size, *(common.text(t, 1) for t in times), common.text(ratio)])
    common.table("all-reduce in a node", ["ranks", "bytes", "Open MPI, µs", "ffreduce, µs", "ours / theirs"], rows)
    common.write(args.json, results)


if __name__ == "__main__":
    sys.exit(main())
