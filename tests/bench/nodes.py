"""File operations of one node against a baseline, and alternating appends from two nodes.

    nodes.py --of NAME=DIR --against NAME=DIR [--second DIR] [--rounds 9] [--json FILE]

The two directories are measured interleaved: a mount and the local disk, or the mounts of two builds. `--second` is
another mount of the first directory's cluster, which acts as a second node.
"""

import argparse
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from common import spread, table, text, write

FILES = 200
BLOCK = b"\x5a" * 4096


def create(directory: Path) -> int:
    for number in range(FILES):
        os.close(os.open(directory / f"new{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
    return FILES


def open_close(directory: Path) -> int:
    for path in [str(directory / f"{number}") for number in range(FILES)] * 5:
        os.close(os.open(path, os.O_RDONLY))
    return FILES * 5


def stat(directory: Path) -> int:
    for path in [str(directory / f"{number}") for number in range(FILES)] * 50:
        os.stat(path)
    return FILES * 50


def read(directory: Path) -> int:
    """Reads from the page cache, in a data loader's request size."""
    file = os.open(directory / "large", os.O_RDONLY)
    for _ in range(20):
        for offset in range(0, 16 << 20, 1 << 16):
            os.pread(file, 1 << 16, offset)
    os.close(file)
    return 20 * (16 << 20 >> 16)


def read_small(directory: Path) -> int:
    for path in [str(directory / f"{number}") for number in range(FILES)] * 5:
        file = os.open(path, os.O_RDONLY)
        os.read(file, 1 << 16)
        os.close(file)
    return FILES * 5


JOBS: dict[str, Callable[[Path], int]] = {
    "create": create,
    "open, close": open_close,
    "stat": stat,
    "read 64 KiB, cached": read,
    "open, read 4 KiB, close": read_small,
}


def prepare(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    for number in range(FILES):
        (directory / f"{number}").write_bytes(BLOCK)
    with open(directory / "large", "wb") as file:
        file.write(os.urandom(16 << 20))
        os.fsync(file.fileno())


def rate(job: Callable[[Path], int], directory: Path) -> float:
    began = time.perf_counter()
    count = job(directory)
    return count / (time.perf_counter() - began)


def append(directories: list[Path], count: int = 100) -> float:
    """Microseconds per durable 4 KiB append, alternating between the directories."""
    files = [os.open(directory / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644) for directory in directories]
    began = time.perf_counter()
    for number in range(count):
        file = files[number % len(files)]
        os.write(file, BLOCK)
        os.fdatasync(file)
    took = time.perf_counter() - began
    length = os.fstat(files[0]).st_size
    for file in files:
        os.close(file)
    os.unlink(directories[0] / "log")
    if length != count * len(BLOCK):
        raise SystemExit(f"{count} appends from {len(files)} descriptors left {length} bytes")
    return took / count * 1e6


def named(argument: str) -> tuple[str, Path]:
    name, _, directory = argument.partition("=")
    return name, Path(directory).resolve() / "nodes-bench"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--of", required=True, type=named, metavar="NAME=DIR")
    parser.add_argument("--against", required=True, type=named, metavar="NAME=DIR")
    parser.add_argument("--second", type=Path, metavar="DIR")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    directories = dict([args.of, args.against])
    of, against = directories
    samples: dict[str, dict[str, list[float]]] = {job: {name: [] for name in directories} for job in JOBS}
    appends: dict[str, list[float]] = {"one": [], "two": []}
    try:
        for directory in directories.values():
            prepare(directory)
        for number in range(args.rounds):
            # ABBA order, so that drift in the machine's speed affects both equally.
            names = list(directories) if number % 2 == 0 else list(reversed(directories))
            for job, run in JOBS.items():
                for name in names:
                    samples[job][name].append(rate(run, directories[name]))
            for directory in directories.values():
                for new in range(FILES):
                    os.unlink(directory / f"new{new}")
            if args.second:
                mine = directories[of]
                theirs = args.second.resolve() / mine.name
                for nodes in ("one", "two") if number % 2 == 0 else ("two", "one"):
                    appends[nodes].append(append([mine, theirs] if nodes == "two" else [mine]))
    finally:
        for directory in directories.values():
            shutil.rmtree(directory, ignore_errors=True)

    rows, figures = [], {}
    for job in JOBS:
        mine, theirs = (spread(samples[job][name]) for name in directories)
        ratio = spread([a / b for a, b in zip(*(samples[job][name] for name in directories))])
        rows.append([job, text(mine, 0), text(theirs, 0), text(ratio)])
        figures[job] = {of: mine, against: theirs, "ratio": ratio}
    table(
        f"Calls per second on files that one node uses: {of} against {against}",
        ["call", of, against, f"{of}/{against}"],
        rows,
    )
    if args.second:
        one, two = (spread(appends[nodes]) for nodes in ("one", "two"))
        ratio = spread([b / a for a, b in zip(appends["one"], appends["two"])])
        table(
            f"Durable appends of 4 KiB to one file of {of}",
            ["", "one node, us", "two alternating nodes, us", "two/one"],
            [["append", text(one, 0), text(two, 0), text(ratio)]],
        )
        figures["append"] = {"one": one, "two": two, "ratio": ratio}
    write(args.json, {"bench": "nodes", "figures": figures})


if __name__ == "__main__":
    main()
