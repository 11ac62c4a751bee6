"""Read, write and create speed of this build as a ratio to an earlier release, interleaved in one run.

    python tests/bench/releases.py --before OLD/ff --now target/release/ff [--folder DIR] [--rounds N] [--json FILE]

Each program runs its own cluster and mount, with the state on the disk of DIR. The clusters are recreated regularly and
swap their directories, because the place on the disk can make a program 12 % slower than itself. Needs root and FUSE.
"""

import argparse
import mmap
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from common import spread, table, text, write

MIB = 1 << 20
LARGE_MIB = 256
RANDOM_READS = 4000
ROUNDS_PER_CLUSTER = 4


def write_large(directory: Path) -> None:
    block = os.urandom(MIB)
    with open(directory / "large", "wb", buffering=0) as file:
        file.writelines(block for _ in range(LARGE_MIB))
        os.fsync(file.fileno())


def read_large(directory: Path, size: int, offsets: list[int]) -> None:
    file = os.open(directory / "large", os.O_RDONLY | os.O_DIRECT)
    with mmap.mmap(-1, size) as aligned:
        for offset in offsets:
            assert os.preadv(file, [aligned], offset) == size
    os.close(file)


def create(directory: Path, count: int, size: int) -> None:
    content = os.urandom(size)
    for number in range(count):
        (directory / f"{size}-{number}").write_bytes(content)


def workloads() -> dict[str, Callable[[Path], None]]:
    """In the order in which they run: the reads need the large file."""
    scattered = [4096 * block for block in random.Random(1).sample(range(LARGE_MIB * 256), RANDOM_READS)]
    return {
        f"write {LARGE_MIB} MiB and fsync": write_large,
        "read it, direct, 1 MiB at a time": partial(read_large, size=MIB, offsets=[n * MIB for n in range(LARGE_MIB)]),
        "read it, direct, 4 KiB at random": partial(read_large, size=4096, offsets=scattered),
        "create 1,000 files of 4 KiB": partial(create, count=1000, size=4096),
        "create 300 files of 110 KB": partial(create, count=300, size=110_000),
    }


def mounted(stack: ExitStack, ff: Path, scratch: Path) -> Path:
    """Starts a cluster, which `stack` stops, and returns its mount point."""

    def run(*words: str) -> None:
        subprocess.run([ff, "--state", scratch / "state", *words], check=True, stdout=subprocess.DEVNULL)

    mount = scratch / "mount"
    mount.mkdir(parents=True)
    stack.callback(shutil.rmtree, scratch)
    run("up", "--port-base", "0")
    stack.callback(run, "down")
    run("fs", "mount", str(mount))
    return mount


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=Path, required=True)
    parser.add_argument("--now", type=Path, required=True)
    parser.add_argument("--folder", type=Path, default=Path("."))
    parser.add_argument("--rounds", type=int, default=4 * ROUNDS_PER_CLUSTER)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    work = workloads()
    seconds: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in work}
    with tempfile.TemporaryDirectory(dir=args.folder) as folder, ExitStack() as clusters:
        places = [Path(folder).resolve() / name for name in "ab"]
        for number in range(args.rounds):
            if number % ROUNDS_PER_CLUSTER == 0:
                clusters.close()
                places.reverse()
                mounts = [mounted(clusters, *pair) for pair in zip((args.before, args.now), places, strict=True)]
            directories = [mount / str(number) for mount in mounts]
            for directory in directories:
                directory.mkdir()
            for name, workload in work.items():
                # Each goes first in every other round, so that neither always inherits the other's disk activity.
                for side in (0, 1) if number % 2 else (1, 0):
                    begun = time.monotonic()
                    workload(directories[side])
                    seconds[name][side].append(time.monotonic() - begun)
            for directory in directories:
                shutil.rmtree(directory)
    ratios = {name: spread([old / new for old, new in zip(*times, strict=True)]) for name, times in seconds.items()}
    rows = [
        [name, *(f"{statistics.median(times):.3f}" for times in seconds[name]), text(ratio)]
        for name, ratio in ratios.items()
    ]
    table("Against the earlier release", ["work", "before, s", "now, s", "speed ratio [range]"], rows)
    write(args.json, {"ratios": ratios, "seconds": seconds})


if __name__ == "__main__":
    main()
