#!/usr/bin/env python3
"""All-reduces of ranks on one machine against Open MPI, MPICH and Intel MPI through shared memory, interleaved.

    tests/bench/mpi.py --ff FF [--ranks 2 4 8] [--rounds 7] [--json FILE]

`deploy/setup.sh mpi-peers` installs them. Both sides are programs without Python or torch: `ff reduce perf`, which calls the library as its C ABI does, and
mpi.c. f32, out of place, the slowest rank's mean over the repeats of a round. Small messages are left out where ranks
outnumber cores: both sides then measure the kernel's scheduler. So is MPICH, which never yields its core.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import common

# Repeats and sizes. Samples of a few milliseconds vary too much to compare.
SMALL = [(20_000, [4, 1 << 10, 4 << 10]), (2000, [16 << 10, 64 << 10])]
LARGE = [(200, [1 << 20]), (5, [16 << 20, 64 << 20, 256 << 20])]
PEERS_DIRECTORY = Path(__file__).resolve().parents[2] / ".cache/mpi"
# Each peer's directory, and the options that keep it on shared memory and let it share cores.
PEERS = {
    "Open MPI": ("openmpi", "--allow-run-as-root --oversubscribe --mca pml ob1 --mca btl self,sm"),
    "MPICH": ("mpich", "-launcher fork -hosts 127.0.0.1"),
    "Intel MPI": ("impi", "-launcher fork -hosts 127.0.0.1 -genv I_MPI_FABRICS shm"),
}


def output(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)} ended with {done.returncode}:\n{done.stderr}")
    return done.stdout


def has_cores(ranks: int) -> bool:
    return ranks <= (os.cpu_count() or 1)


def compile_for(peer: str, folder: Path) -> Path:
    root = PEERS_DIRECTORY / PEERS[peer][0]
    library = min(root.glob("lib/libmpi.so*"), default=None)
    if library is None:
        raise SystemExit(f"cannot find {peer} in {root}: run `deploy/setup.sh mpi-peers`")
    source, program = Path(__file__).with_name("mpi.c"), folder / root.name
    output(["cc", "-O2", f"-I{root}/include", "-o", str(program), str(source), str(library), f"-Wl,-rpath,{root}/lib"])
    return program


def mpi(peer: str, program: Path, ranks: int, repeats: int, sizes: list[int]) -> dict[int, float]:
    directory, options = PEERS[peer]
    launcher = [str(PEERS_DIRECTORY / directory / "bin/mpiexec"), *options.split(), "-n", str(ranks)]
    # A waiting rank must yield if another one needs its core.
    if peer == "Intel MPI" and not has_cores(ranks):
        launcher[1:1] = ["-genv", "I_MPI_THREAD_YIELD", "2"]
    lines = output([*launcher, str(program), str(repeats), *map(str, sizes)]).splitlines()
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
        programs = {peer: compile_for(peer, Path(folder)) for peer in PEERS}
        for ranks in args.ranks:
            peers = [peer for peer in PEERS if has_cores(ranks) or peer != "MPICH"]
            rounds: dict[int, list[dict[str, float]]] = {}
            for _ in range(args.rounds):
                for repeats, sizes in SMALL + LARGE if has_cores(ranks) else LARGE:
                    sides = {peer: mpi(peer, programs[peer], ranks, repeats, sizes) for peer in peers}
                    sides["ffreduce"] = ours(ff, ranks, repeats, sizes)
                    for size in sizes:
                        rounds.setdefault(size, []).append({side: times[size] for side, times in sides.items()})
            for size, measured in rounds.items():
                times = {side: common.spread([each[side] for each in measured]) for side in measured[0]}
                ratio = common.spread([each["ffreduce"] / min(each[peer] for peer in peers) for each in measured])
                results[f"{ranks} ranks, {size} bytes"] = {"us": times, "ratio": ratio}
                cells = [common.text(times[side], 1) if side in times else "" for side in (*PEERS, "ffreduce")]
                rows.append([ranks, size, *cells, common.text(ratio)])
    common.table("all-reduce in a node, µs", ["ranks", "bytes", *PEERS, "ffreduce", "ours / the best"], rows)
    common.write(args.json, results)


if __name__ == "__main__":
    sys.exit(main())
