"""Everyday work on fs3 mounts and on the local disk beneath them, interleaved.

    everyday.py --ff FF --local DIR NAME=MOUNT... [--rounds 3] [--only WORD] [--json FILE]

The first mount must be of fs3, in the cluster that `ff` finds. The others may be of any file system. Needs root, fio,
libfuse3, liburing, and a Python with torch, whose dependencies are the tree that is extracted. Trees, images and large
files are timed until they are durable.
"""

import argparse
import importlib.metadata
import json
import multiprocessing
import os
import random
import shutil
import statistics
import subprocess
import sys
import tarfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import trainer_io
from common import PAUSE_SECONDS, drop_caches, spread, table, text, write
from floor import null_mount

PACKAGES = ["sympy", "mpmath", "networkx"]
SITE = Path(str(importlib.metadata.distribution("torch").locate_file("")))
IMAGES, IMAGE_BYTES, PROCESSES = 2000, 110_000, 4
LARGE_MIB = 256
# As in the mdtest runs of IO500, for each of two processes.
EMPTY_FILES, TINY_FILES, TINY_BYTES = 1000, 700, 3901

TARGETS = {
    "untar": "8; relaxed 4",
    "import, cold": "1.15",
    "import, again": "1.1",
    "du, again": "1.5",
    "rm -r": "1.2",
    "write 110 KB files": "3.2",
    "read them, cold": "2",
    "read them, again": "3",
    "large write and fsync": "2.3",
    "large buffered read": "1.5",
    "random 4 KiB reads": "2.5",
    "mapped token windows": "0.8",
    "reopened records": "3",
    "streamed shards": "1.8",
    "reopened log": "20",
    "create empty files": "MooseFS / 1.2",
    "stat them": "MooseFS / 2",
    "read 3.9 KB files": "MooseFS / 2",
}


@dataclass
class Sample:
    seconds: float
    cpu_seconds: float
    operations: int


def machine_cpu_seconds() -> float:
    """Of all processes and the kernel, so that it includes the mount and the servers."""
    user, nice, system, _idle, _waiting, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def timed(operations: int, work: Callable[[], object]) -> Sample:
    cpu, began = machine_cpu_seconds(), time.perf_counter()
    work()
    return Sample(time.perf_counter() - began, machine_cpu_seconds() - cpu, operations)


def run(*command: object, **options: object) -> None:
    subprocess.run([str(word) for word in command], check=True, stdout=subprocess.DEVNULL, **options)  # type: ignore[call-overload]


def make_durable(directory: Path) -> None:
    """syncfs(2) does not reach a FUSE mount, and the fsync of a directory does not cover a local disk's files."""
    run("sh", "-c", 'sync -f "$0" && sync "$0"', directory)


def python(directory: Path, code: str) -> None:
    run(sys.executable, "-c", code, cwd=directory, env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"})


def write_images(paths: list[Path]) -> None:
    image = os.urandom(IMAGE_BYTES)
    for path in paths:
        path.write_bytes(image)


def read_images(paths: list[Path]) -> None:
    if any(len(path.read_bytes()) != IMAGE_BYTES for path in paths):
        raise SystemExit("a file has the wrong length")


def for_each(work: Callable[[Path], object], paths: list[Path]) -> None:
    for path in paths:
        work(path)


def shares(paths: list[Path]) -> list[list[Path]]:
    return [paths[nth::PROCESSES] for nth in range(PROCESSES)]


def in_parallel(
    operations: int, work: Callable[[Any], None], parts: Sequence, then: Callable[[], object] = lambda: None
) -> Sample:
    """Each part gets a process."""
    with multiprocessing.Pool(len(parts)) as pool:
        return timed(operations, lambda: (pool.map(work, parts, chunksize=1), then()))


def fio(file: Path, *arguments: str) -> Sample:
    """Scaled to the whole file, so that runs with a time limit compare."""
    drop_caches()
    command = ["fio", "--name=bench", f"--filename={file}", f"--size={LARGE_MIB}m", "--output-format=json"]
    cpu = machine_cpu_seconds()
    output = subprocess.run([*command, "--fallocate=none", *arguments], capture_output=True, text=True, check=True)
    cpu = machine_cpu_seconds() - cpu
    job = json.loads(output.stdout[output.stdout.index("{") :])["jobs"][0]
    side = max(job["read"], job["write"], key=lambda side: side["total_ios"])
    seconds = max(side["runtime"], job["job_runtime"]) / 1000
    return Sample(seconds * (LARGE_MIB << 20) / side["io_bytes"], cpu, side["total_ios"])


def tree_rows(top: Path, archive: Path, files: int) -> Iterator[tuple[str, Sample]]:
    tree = top / "tree"
    tree.mkdir()
    archive.read_bytes()

    def untar() -> None:
        run("tar", "-xf", archive, "-C", tree, "--no-same-owner")
        make_durable(top)

    def extract() -> None:
        """Unlike tar, it sets each file's attributes after the close, as pip and rsync do."""
        run(sys.executable, "-m", "tarfile", "--extract", archive, tree)
        make_durable(top)

    def remove() -> None:
        run("rm", "-r", tree)
        run("sync", top)

    yield "untar", timed(files, untar)
    for name, operations, work in [
        ("import", 1, lambda: python(tree, "import sympy")),
        ("du", files, lambda: run("du", "-s", tree)),
    ]:
        drop_caches()
        yield f"{name}, cold", timed(operations, work)
        time.sleep(PAUSE_SECONDS)
        yield f"{name}, again", timed(operations, work)
    yield "rm -r", timed(files, remove)
    yield "extract with tarfile", timed(files, extract)


def image_rows(top: Path) -> Iterator[tuple[str, Sample]]:
    (top / "images").mkdir()
    paths = [top / "images" / f"{nth}.jpg" for nth in range(IMAGES)]
    yield "write 110 KB files", in_parallel(IMAGES, write_images, shares(paths), lambda: make_durable(top))
    drop_caches()
    for when in ("cold", "again"):
        random.shuffle(paths)
        yield f"read them, {when}", in_parallel(IMAGES, read_images, shares(paths))
        time.sleep(PAUSE_SECONDS)


def metadata_rows(top: Path) -> Iterator[tuple[str, Sample]]:
    empty = [[top / name / str(nth) for nth in range(EMPTY_FILES)] for name in "ab"]
    tiny = [[top / f"{name}{nth}" for nth in range(TINY_FILES)] for name in "ab"]
    for paths in empty:
        paths[0].parent.mkdir()
    steps: list[tuple[str, Callable[[Path], object], list[list[Path]]]] = [
        ("create empty files", partial(Path.touch, exist_ok=False), empty),
        ("stat them", os.stat, empty),
        ("write 3.9 KB files", partial(Path.write_bytes, data=os.urandom(TINY_BYTES)), tiny),
        ("read 3.9 KB files", Path.read_bytes, tiny),
    ]
    for name, work, files in steps:
        yield name, in_parallel(sum(map(len, files)), partial(for_each, work), files)
        time.sleep(PAUSE_SECONDS)


def trainer_rows(top: Path) -> Iterator[tuple[str, Sample]]:
    trainer_io.write_shard(top)
    for name, (work, count) in trainer_io.WORKLOADS.items():
        drop_caches()
        yield name, in_parallel(count * trainer_io.WORKERS, partial(work, top, count), range(trainer_io.WORKERS))


def large_rows(top: Path) -> Iterator[tuple[str, Sample]]:
    file = top / "large"
    yield "large write and fsync", fio(file, "--rw=write", "--bs=1m", "--end_fsync=1")
    yield "large buffered read", fio(file, "--rw=read", "--bs=1m")
    deep = ["--direct=1", "--ioengine=libaio", "--iodepth=32", "--runtime=2", "--time_based"]
    yield "random 4 KiB reads", fio(file, "--rw=randread", "--bs=4k", *deep)


def torch_requests(ff: Path, mount: Path, work: Path) -> list[float]:
    """The metadata requests of `import torch` on a new mount, and a minute later. Polls are subtracted."""
    shutil.copytree(SITE / "torch", mount / "site" / "torch", ignore=shutil.ignore_patterns("include", "lib", "test"))
    (mount / "site" / "torch" / "lib").symlink_to(SITE / "torch" / "lib")
    subprocess.run([sys.executable, "-c", "import torch"], cwd=mount / "site", check=True)
    fresh = work / "fresh"
    run(ff, "fs", "mount", fresh)

    def requests(action: Callable[[], None]) -> tuple[int, float]:
        def calls() -> int:
            return int(json.loads(os.getxattr(fresh, "user.firefly.stats"))["meta_calls"])

        before, began = calls(), time.perf_counter()
        action()
        return calls() - before, time.perf_counter() - began

    def load() -> None:
        python(fresh / "site", "import os, torch; assert torch.__file__.startswith(os.getcwd())")

    try:
        # A directory that another node has just changed gets no lease.
        time.sleep(5)
        first, (polls, idle), again = requests(load), requests(lambda: time.sleep(60)), requests(load)
        return [max(0, count - polls / idle * seconds) for count, seconds in (first, again)]
    finally:
        run(ff, "fs", "umount", fresh)
        shutil.rmtree(mount / "site")


def make_archive(archive: Path) -> int:
    """Returns the number of its files."""
    # Without byte code in the tree, an import would measure the compiler.
    run(sys.executable, "-E", "-c", f"import {', '.join(PACKAGES)}")
    with tarfile.open(archive, "w") as tar:
        for package in PACKAGES:
            tar.add(SITE / package, package)
        return sum(member.isfile() for member in tar.getmembers())


def measure(places: dict[str, Path], rounds: int, only: str) -> dict[str, dict[str, list[Sample]]]:
    archive = places["local"] / "tree.tar"
    files = make_archive(archive)
    groups = {
        "trainers": trainer_rows,
        "images": image_rows,
        "large": large_rows,
        "metadata": metadata_rows,
        "tree": lambda top: tree_rows(top, archive, files),
    }
    samples: dict[str, dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    for number in range(rounds):
        for rows in (rows for group, rows in groups.items() if only in group):
            for name in list(places) if number % 2 == 0 else reversed(places):
                top = places[name] / f"everyday-{os.getpid()}-{name}"
                top.mkdir()
                for row, sample in rows(top):
                    samples[row][name].append(sample)
                shutil.rmtree(top)
                # The servers delete the data in the background.
                time.sleep(PAUSE_SECONDS)
    archive.unlink()
    print(f"The tree has {files} files.")
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mounts", nargs="+", metavar="NAME=MOUNT")
    parser.add_argument("--ff", required=True, type=Path)
    parser.add_argument("--local", required=True, type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", choices=["", "trainers", "metadata", "tree", "images", "large", "torch"])
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if not drop_caches():
        raise SystemExit("cannot drop the caches: run this as root")
    mounts = {name: Path(path).resolve() for name, path in (mount.split("=", 1) for mount in options.mounts)}
    local, fs3 = options.local.resolve(), next(iter(mounts.values()))

    figures: dict[str, dict] = {}
    rows = []
    with null_mount(local, fs3) as floor:
        places = {"local": local, **mounts, "floor": floor}
        measured = measure(places, options.rounds, options.only)
    for row, by_place in measured.items():
        cells = [row, TARGETS.get(row, "")]
        for name, samples in by_place.items():
            seconds = spread([sample.seconds for sample in samples])
            ratio = spread([one.seconds / disk.seconds for one, disk in zip(samples, by_place["local"], strict=True)])
            cpu = statistics.median(sample.cpu_seconds / sample.operations * 1e6 for sample in samples)
            figures.setdefault(row, {})[name] = {"seconds": seconds, "ratio": ratio, "cpu_us": cpu}
            cells += [f"{seconds['median']:.3f} s" if name == "local" else text(ratio, 1), f"{cpu:.0f}"]
        rows.append(cells)
    head = ["work", "target", *(cell for name in places for cell in (name, "CPU us"))]
    table("Time as a multiple of the local disk's, and the machine's CPU time per file or request", head, rows)

    if options.only in "torch":
        first, again = torch_requests(options.ff, fs3, local)
        figures["requests of import torch"] = {"first": first, "again": again}
        rows = [["first", f"{first:.0f}", "<= 600"], ["a minute later", f"{again:.0f}", "<= 10"]]
        table("Metadata requests of import torch", ["when", "requests", "target"], rows)
    write(options.json, {"bench": "everyday", "figures": figures})


if __name__ == "__main__":
    main()
