"""An fs3 mount against the local disk beneath it, interleaved.

    fs.py --mount DIR --local DIR [--rounds 5] [--seconds 3] [--mib 512] [--files 200000] [--only WORD] [--json FILE]

The storage servers must keep their data on the disk of `--local`, or the ratio is meaningless.
fs3 writes two replicas to that disk, so its write ratio cannot exceed one half. Needs root: caches are dropped before
every job.
"""

import argparse
import json
import mmap
import multiprocessing
import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from common import PAUSE_SECONDS, drop_caches, spread, table, text, write
from firefly.ring import Ring

MIB = 1 << 20
BLOCK = 4096
AT_ONCE = 32
PROCESSES = 8
SMALL = bytes(10_000)


@dataclass
class Row:
    name: str
    unit: str
    ours: Callable[[], float]
    peer: Callable[[], float] | None


def fio(file: Path, mib: int, seconds: float, *arguments: str) -> float:
    """Accesses a second. A final fsync counts."""
    command = [
        "fio",
        "--name=bench",
        f"--filename={file}",
        f"--size={mib}m",
        "--output-format=json",
        "--fallocate=none",
    ]
    done = subprocess.run([*command, f"--runtime={seconds:g}", *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SystemExit(f"fio failed on {file}:\n{done.stdout}{done.stderr}")
    job = json.loads(done.stdout[done.stdout.index("{") :])["jobs"][0]
    side = max(job["read"], job["write"], key=lambda side: side["total_ios"])
    return float(side["total_ios"] / max(side["runtime"], job["job_runtime"]) * 1000)


def write_anew(file: Path, mib: int) -> float:
    file.unlink(missing_ok=True)
    return fio(file, mib, 600, "--rw=write", "--bs=1m", "--end_fsync=1")


def ring_reads(file: Path, seconds: float) -> float:
    blocks, done = file.stat().st_size // BLOCK, 0
    with file.open("rb") as opened:
        ring = Ring(opened, entries=AT_ONCE, size=AT_ONCE * BLOCK)
        name, free, began = ring.add(opened), list(range(AT_ONCE)), time.perf_counter()
        while (took := time.perf_counter() - began) < seconds:
            for place in free:
                ring.read(name, random.randrange(blocks) * BLOCK, place * BLOCK, BLOCK, place)
            results = ring.wait(least=1)
            if any(size != BLOCK for _, size in results):
                raise SystemExit(f"reads through the ring failed: {results}")
            free, done = [place for place, _ in results], done + len(results)
        ring.close()
    return done / took


def syncs(folder: Path, seconds: float) -> float:
    """Overwrites with fdatasync a second, one at a time."""
    return fio(folder / "large", 4, seconds, "--rw=write", "--bs=4k", "--fdatasync=1", "--time_based")


def create(path: str) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.write(file, SMALL)
    os.close(file)


def _each(work: Callable[[str], object], files: range, folder: Path) -> None:
    for number in files:
        work(f"{folder}/{number:07}")


def small_files(work: Callable[[str], object], top: Path, processes: int, files: range) -> float:
    """Files a second, where each process has a folder of its own."""
    folders = [top / str(number) for number in range(processes)]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
    with multiprocessing.Pool(processes) as pool:
        began = time.perf_counter()
        pool.map(partial(_each, work, files), folders, chunksize=1)
        return processes * len(files) / (time.perf_counter() - began)


def new_files(top: Path, processes: int) -> float:
    rate = small_files(create, top / "new", processes, range(4000 // processes))
    shutil.rmtree(top / "new")
    return rate


def process_of(*words: str) -> Path:
    """The newest process that has all these arguments."""

    def has(process: Path) -> bool:
        try:
            return set(words) <= set(os.fsdecode((process / "cmdline").read_bytes()).split("\0"))
        except OSError:
            return False

    return max(filter(has, Path("/proc").glob("[0-9]*")), key=lambda process: int(stat_of(process)[19]))


def stat_of(process: Path) -> list[str]:
    """The fields after its name."""
    return (process / "stat").read_text().rsplit(")", 1)[1].split()


def read_cost(file: Path, mount: Path | None, flags: int = 0) -> float:
    """Processor time of this program and of the mount for a read of 1 MiB, in us. Without a mount: from the page cache."""

    def used() -> float:
        ticks = sum(map(int, stat_of(mount)[11:13])) if mount else 0
        return time.process_time() + ticks / os.sysconf("SC_CLK_TCK")

    buffer, places = mmap.mmap(-1, MIB), range(0, file.stat().st_size, MIB)
    with open(os.open(file, os.O_RDONLY | flags), "rb") as opened:
        for _ in range(1 if mount else 2):
            began = used()
            for place in places:
                os.preadv(opened.fileno(), [buffer], place)
        return (used() - began) / len(places) * 1e6


def rows_of(options: argparse.Namespace, here: Path, there: Path) -> list[Row]:
    def both(name: str, unit: str, *arguments: str) -> Row:
        ours, peer = (partial(fio, top / "large", options.mib, options.seconds, *arguments) for top in (here, there))
        return Row(name, unit, ours, peer)

    many = ["--bs=4k", "--direct=1", "--ioengine=libaio", f"--iodepth={AT_ONCE}", "--time_based"]
    random_reads = both("random read 4 KiB, queue depth 32", "/s", "--rw=randread", *many)
    mount = process_of("--foreground", str(options.mount.resolve()))
    disk = partial(syncs, there, options.seconds)
    writes = [partial(write_anew, top / "written", options.mib) for top in (here, there)]
    cost, cached = (partial(read_cost, here / "large", mount), partial(read_cost, there / "large", None))
    ring = partial(ring_reads, here / "large", options.seconds)
    return [
        both("sequential read 1 MiB, direct", "MiB/s", "--rw=read", "--bs=1m", "--direct=1"),
        both("sequential read 1 MiB, buffered", "MiB/s", "--rw=read", "--bs=1m"),
        Row("CPU time of a direct 1 MiB read / page cache read", "us", partial(cost, os.O_DIRECT), cached),
        Row("CPU time of a buffered read", "us", cost, cached),
        random_reads,
        Row("random read 4 KiB, queue depth 32, ring", "/s", ring, random_reads.peer),
        Row("sequential write 1 MiB, then fsync", "MiB/s", writes[0], writes[1]),
        both("random write 4 KiB, queue depth 32, durable", "/s", "--rw=randwrite", "--sync=dsync", *many),
        Row("create + 10 KB + close, 1 process, to fdatasyncs", "/s", partial(new_files, here, 1), disk),
        Row("create + 10 KB + close, 8 processes, to fdatasyncs", "/s", partial(new_files, here, 8), disk),
    ]


def by_turns(row: Row, rounds: int) -> dict[str, dict]:
    ways = {name: way for name, way in (("fs3", row.ours), ("local", row.peer)) if way}
    samples: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(rounds):
        # ABBA, so that a drift of the machine meets both.
        for name in list(ways) if number % 2 == 0 else reversed(list(ways)):
            drop_caches()
            samples[name].append(ways[name]())
    if row.peer:
        samples["ratio"] = [ours / peer for ours, peer in zip(samples["fs3"], samples["local"], strict=True)]
    return {name: spread(some) for name, some in samples.items()}


def many_files(top: Path, files: int) -> list[tuple[Row, bool]]:
    """Makes the files. Each row with whether it can be repeated."""
    each = range(files // PROCESSES)
    small_files(create, top, PROCESSES, each)

    def look() -> float:
        time.sleep(PAUSE_SECONDS)
        return small_files(os.stat, top, PROCESSES, each)

    def remove() -> float:
        began = time.perf_counter()
        subprocess.run(["rm", "-r", top], check=True)
        return time.perf_counter() - began

    return [
        (Row("stat of files that the kernel has not cached, 8 processes", "/s", look, None), True),
        (Row(f"rm -r of {files} files", "s", remove, None), False),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mount", required=True, type=Path)
    parser.add_argument("--local", required=True, type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3, help="time limit of one job")
    parser.add_argument("--mib", type=int, default=512, help="size of the large file")
    parser.add_argument("--files", type=int, default=200_000, help="small files to stat and remove; 0 skips this")
    parser.add_argument("--only", default="", help="of the remaining rows, run only those whose name contains this")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if not os.path.ismount(options.mount):
        raise SystemExit(f"{options.mount} is not a mount point: run `ff fs mount {options.mount}` first")
    if not drop_caches():
        raise SystemExit("cannot drop the caches: run this as root")

    here, there = (path.resolve() / "fs-bench" for path in (options.mount, options.local))
    measured = []
    try:
        for top in (here, there):
            top.mkdir()
            write_anew(top / "large", options.mib)
        rows = [row for row in rows_of(options, here, there) if options.only in row.name]
        measured += [(row, by_turns(row, options.rounds)) for row in rows]
        for row, repeats in many_files(here / "many", options.files) if options.files else []:
            measured.append((row, by_turns(row, options.rounds if repeats else 1)))
    finally:
        for top in (here, there):
            shutil.rmtree(top, ignore_errors=True)

    def cells(row: Row, figures: dict[str, dict]) -> list[str]:
        peer = [text(figures["local"], 0), text(figures["ratio"])] if row.peer else ["", ""]
        return [row.name, row.unit, text(figures["fs3"], 1 if row.unit == "s" else 0), *peer]

    head = ["what", "unit", "fs3", "local disk", "ratio"]
    table(f"fs3 through {options.mount} against {options.local}", head, [cells(*one) for one in measured])
    figures = {row.name: {"unit": row.unit, **figures} for row, figures in measured}
    write(options.json, {"bench": "fs", "figures": figures})


if __name__ == "__main__":
    main()
