#!/usr/bin/env python3
"""Collectives of ranks on one machine against Open MPI, MPICH, Intel MPI and oneCCL through shared memory, interleaved.

    tests/bench/mpi.py --library DIR [--ranks 2 4] [--collectives all_reduce ...] [--rounds 5] [--json FILE]

`deploy/setup.sh mpi-peers` installs them. Every side is mpi.c, without Python or torch, and ffreduce is called through
its C interface. Sums are also timed in bf16, which only oneCCL has. MPICH and oneCCL spin, so they are left out where ranks
outnumber cores. The floor is a plain copy from each rank's input to its output, which no all-reduce can avoid.
"""

import argparse
import itertools
import os
import re
import socket
import subprocess
import tempfile
from pathlib import Path

import common

# Samples of a few milliseconds vary too much to compare.
SAMPLE_BYTES, MAX_REPEATS = 200 << 20, 10_000
SUMS = ["all_reduce", "reduce_scatter"]
COLLECTIVES = [*SUMS, "all_gather", "all_to_all", "broadcast"]
REPOSITORY = Path(__file__).resolve().parents[2]
OPEN_MPI = "--allow-run-as-root --oversubscribe --mca pml ob1 --mca btl self,sm"
INTEL = "-launcher fork -hosts 127.0.0.1 -genv I_MPI_FABRICS shm"
# Each side's MPI, and the options that keep it on shared memory and let it share cores.
SIDES = {
    "Open MPI": ("openmpi", OPEN_MPI),
    "MPICH": ("mpich", "-launcher fork -hosts 127.0.0.1"),
    "Intel MPI": ("impi", INTEL),
    "oneCCL": ("impi", INTEL + " -genv CCL_ATL_TRANSPORT mpi -genv CCL_KVS_IFACE lo -genv CCL_LOG_LEVEL error"),
    "ffreduce": ("openmpi", OPEN_MPI),
    "copy": ("openmpi", OPEN_MPI),
}


def output(command: list[str], **variables: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | variables)
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command)} ended with {done.returncode}:\n{done.stderr}")
    return done.stdout


def has_cores(ranks: int) -> bool:
    return ranks <= (os.cpu_count() or 1)


def mpi_of(side: str) -> Path:
    return REPOSITORY / ".cache/mpi" / SIDES[side][0]


def compile_for(side: str, folder: Path, library: Path) -> Path:
    root = mpi_of(side)
    libmpi = min(root.glob("lib/libmpi.so*"), default=None)
    if libmpi is None:
        raise SystemExit(f"cannot find {side} in {root}: run `deploy/setup.sh mpi-peers`")
    more = {
        "copy": ["-DCOPY"],
        "oneCCL": ["-DONECCL", f"{root}/lib/libccl.so.1"],
        "ffreduce": ["-DFFREDUCE", f"-I{REPOSITORY}/reduce/ffi/include", f"{library}/libffreduce.so"],
    }
    source, program = Path(__file__).with_name("mpi.c"), folder / side.replace(" ", "-")
    options = ["-O2", f"-I{root}/include", f"-Wl,-rpath,{root}/lib:{library}", "-o", str(program)]
    output(["c++" if side == "oneCCL" else "cc", *options, str(source), str(libmpi), *more.get(side, [])])
    return program


def microseconds(side: str, program: Path, ranks: int, arguments: list[str]) -> dict[int, float]:
    launcher = [str(mpi_of(side) / "bin/mpiexec"), *SIDES[side][1].split(), "-n", str(ranks)]
    # A waiting rank must yield if another one needs its core.
    if SIDES[side][0] == "impi" and not has_cores(ranks):
        launcher[1:1] = ["-genv", "I_MPI_THREAD_YIELD", "2"]
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    printed = output([*launcher, str(program), *arguments], MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
    # oneCCL logs to standard output too.
    lines = re.findall(r"^(\d+) ([\d.]+)$", printed, re.MULTILINE)
    return {int(size): float(time) for size, time in lines}


def compare(programs: dict[str, Path], ranks: int, collective: str, dtype: str, rounds: int) -> dict[int, dict]:
    """By size: each side's times, and ours relative to the best peer of the same round."""
    peers = ["Open MPI", "Intel MPI", *(["MPICH", "oneCCL"] if has_cores(ranks) else [])]
    peers = peers if dtype == "float" else ["oneCCL"]
    cases = [(min(MAX_REPEATS, max(1, SAMPLE_BYTES // size)), size) for size in common.collective_bytes(ranks)]
    arguments = [collective, dtype, *(str(number) for case in cases for number in case)]
    sides = [*peers, "ffreduce", *(["copy"] if collective == "all_reduce" else [])]
    runs = [{side: microseconds(side, programs[side], ranks, arguments) for side in sides} for _ in range(rounds)]
    return {
        size: {
            "us": {side: common.spread([run[side][size] for run in runs]) for side in sides},
            "ratio": common.spread([run["ffreduce"][size] / min(run[peer][size] for peer in peers) for run in runs]),
        }
        for _, size in cases
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--library", type=Path, required=True, help="the directory of libffreduce.so")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--collectives", nargs="+", choices=COLLECTIVES, default=COLLECTIVES)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        programs = {side: compile_for(side, Path(folder), args.library.resolve()) for side in SIDES}
        for ranks, collective in itertools.product(args.ranks, args.collectives):
            for dtype in ["float", "bfloat16"] if collective in SUMS and has_cores(ranks) else ["float"]:
                title = f"{collective} of {dtype} on {ranks} ranks"
                results[title] = compare(programs, ranks, collective, dtype, args.rounds)
                rows = []
                for size, result in results[title].items():
                    times = [f"{result['us'][side]['median']:.1f}" if side in result["us"] else "" for side in SIDES]
                    rows.append([size, *times, common.text(result["ratio"])])
                common.table(f"{title}, µs", ["bytes", *SIDES, "ours / the best"], rows)
    common.write(args.json, results)


if __name__ == "__main__":
    main()
