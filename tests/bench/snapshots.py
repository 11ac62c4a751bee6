"""The cost of snapshots: taking one, working beside many, reading, comparing and deleting them.

    snapshots.py --ff FF [--old-ff FF] [--files N] [--clients N] [--rounds N] [--only PART] [--directory DIR] [--json FILE]

It starts its own clusters in DIR, and needs root and fio. The times of commands include the start of `ff`.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import everyday
from common import PAUSE_SECONDS, drop_caches, spread, table, text, write
from fsck import Cluster

DIRECTORY_FILES = 1000
SNAPSHOTS = 50
CHANGES = 100
WRITER_PAUSE_SECONDS = 0.01
SPACE_TIMEOUT_SECONDS = 60
BLOCK_MAP_SHARE = 0.01
"""A file's block maps take about 0.4 % of its size. They count from a storage server's next checkpoint on, and those of
deleted data can count until then. So this covers the maps of both versions of the file."""
MAX_LEFTOVER_SHARE = 0.0006

Figures = dict[str, dict]


@contextmanager
def running(ff: Path, state: Path, mounts: int = 1) -> Iterator[tuple[Cluster, list[Path]]]:
    cluster, paths = Cluster(ff, state), [state.with_name(f"{state.name}-{nth}") for nth in range(mounts)]
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, state, ignore_errors=True)
        stack.callback(cluster.run, "down")
        cluster.run("up", "--port-base", "0", "--agents", "1")
        for path in paths:
            cluster.run("fs", "mount", str(path))
            stack.callback(cluster.run, "fs", "umount", str(path))
        yield cluster, paths


def snapshot(cluster: Cluster, *words: str) -> float:
    """Returns the command's duration."""
    began = time.perf_counter()
    cluster.run("fs", "snapshot", *words)
    return time.perf_counter() - began


def fill(cluster: Cluster, top: Path, files: int) -> list[Path]:
    """Clones one directory of empty files, which takes a transaction for hundreds of them. Returns all directories."""
    (top / "0").mkdir(parents=True)
    for number in range(DIRECTORY_FILES):
        (top / "0" / str(number)).touch()
    names = [str(nth) for nth in range(files // DIRECTORY_FILES)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: cluster.run("fs", "clone", f"/{top.name}/0", f"/{top.name}/{name}"), names[1:]))
    return [top / name for name in names]


def keep_writing(directory: Path, stop: threading.Event) -> list[tuple[float, float]]:
    """Appends to a log, overwrites an open file and creates small files in turn. Returns the start and end of each step."""
    directory.mkdir()
    block, steps = os.urandom(64 << 10), list[tuple[float, float]]()
    with (directory / "log").open("ab", buffering=0) as log, (directory / "table").open("wb", buffering=0) as records:
        while not stop.wait(WRITER_PAUSE_SECONDS):
            began = time.perf_counter()
            if len(steps) % 3 == 0:
                log.write(block[:4096])
            elif len(steps) % 3 == 1:
                os.pwrite(records.fileno(), block, len(steps) % 64 * len(block))
            else:
                (directory / str(len(steps))).write_bytes(block[:1000])
            steps.append((began, time.perf_counter()))
    return steps


def creation(cluster: Cluster, tops: list[Path], rounds: int) -> Figures:
    stop, periods = threading.Event(), []
    with ThreadPoolExecutor(len(tops)) as pool:
        writers = [pool.submit(keep_writing, top / f"writer-{nth}", stop) for nth, top in enumerate(tops)]
        try:
            time.sleep(3)
            for number in range(rounds):
                began = time.perf_counter()
                seconds = snapshot(cluster, "create", "/data", f"busy-{number}")
                # The first writes afterwards wait for copies of their chunks.
                time.sleep(2)
                periods.append((began, seconds, time.perf_counter()))
        finally:
            stop.set()
    steps = [step for writer in writers for step in writer.result()]

    def longest(first: float, last: float) -> float:
        return max(end - began for began, end in steps if end >= first and began <= last)

    return {
        "create a snapshot (s; target < 1)": spread([seconds for _, seconds, _ in periods]),
        "longest step of a writer (s; target <= 0.5)": spread([longest(began, end) for began, _, end in periods]),
        "the same before the first snapshot (s)": spread([longest(periods[0][0] - 2, periods[0][0] - 0.1)]),
    }


def comparison(cluster: Cluster, directories: list[Path], rounds: int) -> Figures:
    snapshot(cluster, "create", "/data", "before")
    for nth in range(CHANGES):
        (directories[nth * len(directories) // CHANGES] / str(nth)).write_bytes(b"changed")
    snapshot(cluster, "create", "/data", "after")
    words = ["fs", "snapshot", "diff", "/data", "before", "after"]
    lines = subprocess.run([*cluster.command, *words], check=True, capture_output=True).stdout.splitlines()
    if sum(line.startswith(b"M") for line in lines) != CHANGES:
        raise SystemExit(f"diff did not find the {CHANGES} modified files: {lines[:10]}")
    seconds = [snapshot(cluster, *words[2:]) for _ in range(rounds)]
    return {f"diff after {CHANGES} changes (s; target <= 1)": spread(seconds)}


def large_tree(ff: Path, work: Path, files: int, clients: int, rounds: int) -> Figures:
    with running(ff, work / "tree", clients) as (cluster, mounts):
        began = time.perf_counter()
        directories = fill(cluster, mounts[0] / "data", files)
        print(f"Made {len(directories) * DIRECTORY_FILES} files in {time.perf_counter() - began:.0f} s.")
        figures = creation(cluster, [mount / "data" for mount in mounts], rounds)
        return figures | comparison(cluster, directories, rounds)


def everyday_work(ff: Path, old_ff: Path | None, work: Path, rounds: int) -> Figures:
    """Speeds relative to the first cluster. Beside the snapshots, `rm -r` deletes a tree that the newest one contains."""
    many, archive = f"{SNAPSHOTS} snapshots", work / "tree.tar"
    programs = ({"the older ff": old_ff} if old_ff else {}) | {"no snapshot": ff, many: ff}
    files, seconds = everyday.make_archive(archive), defaultdict[tuple[str, str], list[float]](list)
    with ExitStack() as stack:
        places = {
            name: stack.enter_context(running(program, work / f"work{nth}"))
            for nth, (name, program) in enumerate(programs.items())
        }
        for number in range(SNAPSHOTS):
            snapshot(places[many][0], "create", "/", str(number))
        for number in range(rounds):
            for name in list(places) if number % 2 == 0 else reversed(places):
                cluster, [mount] = places[name]
                top = mount / str(number)
                top.mkdir()
                for row, sample in everyday.tree_rows(top, archive, files):
                    seconds[row, name].append(sample.seconds)
                    if (row, name) == ("untar", many):
                        snapshot(cluster, "create", "/", f"round-{number}")
                remove = partial(everyday.run, "sh", "-c", 'rm -r "$0/tree" && sync "$0"', top)
                seconds["rm -r of newer files", name].append(everyday.timed(files, remove).seconds)
                # The servers delete the data in the background.
                time.sleep(PAUSE_SECONDS)
                row, sample = next(everyday.large_rows(top))
                seconds[row, name].append(sample.seconds)
                (top / "large").unlink()
    base, figures = next(iter(programs)), {}
    for (row, name), times in seconds.items():
        if name != base:
            label = f"{row}: speed with {name} relative to {base} (target >= {0.9 if name == many else 0.98})"
            figures[label] = spread([theirs / ours for theirs, ours in zip(seconds[row, base], times, strict=True)])
    return figures


def used_bytes(mount: Path) -> int:
    # The servers report their usage about once a second.
    time.sleep(2)
    usage = os.statvfs(mount)
    return (usage.f_blocks - usage.f_bfree) * usage.f_frsize


def wait_for_space(mount: Path, limit: float) -> tuple[int, float]:
    """Returns the used bytes once they are within the limit, and the time until then."""
    began = time.perf_counter()
    while (used := used_bytes(mount)) > limit:
        if time.perf_counter() - began > SPACE_TIMEOUT_SECONDS:
            raise SystemExit(f"{used} bytes are still used after {SPACE_TIMEOUT_SECONDS} s; the limit is {limit:.0f}")
    return used, time.perf_counter() - began


def reading_and_space(ff: Path, work: Path, rounds: int) -> Figures:
    with running(ff, work / "space") as (cluster, [mount]):
        live, overwrite = mount / "large", ["--rw=write", "--bs=1m", "--end_fsync=1"]
        empty = used_bytes(mount)
        everyday.fio(live, *overwrite)
        before = used_bytes(mount)
        snapshot(cluster, "create", "/", "one")
        everyday.fio(live, *overwrite)
        paths, ratios = [live, mount / ".snapshots" / "one" / "large"], []
        for number in range(2 * rounds):
            order = paths if number % 2 == 0 else reversed(paths)
            seconds = {path: everyday.fio(path, "--readonly", "--rw=read", "--bs=1m").seconds for path in order}
            ratios.append(seconds[paths[0]] / seconds[paths[1]])
        held = used_bytes(mount)
        snapshot(cluster, "delete", "/", "one")
        used, seconds_to_free = wait_for_space(mount, before * (1 + BLOCK_MAP_SHARE))
        live.unlink()
        wait_for_space(mount, empty + before * BLOCK_MAP_SHARE)
        # A scrub ends with a checkpoint, which frees the block maps of the deleted data.
        cluster.run("fs", "scrub", "start", "--wait")
        left, _ = wait_for_space(mount, empty + before * MAX_LEFTOVER_SHARE)
        figures = {
            "read speed in a snapshot relative to the live file (target >= 0.95)": spread(ratios),
            "space with a snapshot of an overwritten file, relative to before": spread([held / before]),
            "space after deleting all snapshots, relative to before (target 1)": spread([used / before]),
            "time until then (s)": spread([seconds_to_free]),
            "space that is left after deleting the file too (KiB)": spread([(left - empty) / 1024]),
        }
        return figures | small_reads(cluster, mount, rounds)


def small_reads(cluster: Cluster, mount: Path, rounds: int) -> Figures:
    """Each file is opened by its absolute path."""
    live, names = mount / "images", [f"{nth}.jpg" for nth in range(everyday.IMAGES)]
    live.mkdir()
    everyday.write_images([live / name for name in names])
    snapshot(cluster, "create", "/", "images")
    tops, seconds = [live, mount / ".snapshots" / "images" / "images"], defaultdict[tuple[str, Path], list[float]](list)
    for number in range(2 * rounds + 1):
        for top in tops if number % 2 == 0 else reversed(tops):
            drop_caches()
            read = partial(everyday.read_images, [top / name for name in names])
            for when in ("cold", "again"):
                seconds[when, top].append(everyday.timed(len(names), read).seconds)
                time.sleep(PAUSE_SECONDS if when == "cold" else 0)
    return {
        f"read speed of small files in a snapshot, {when} (target >= 0.95)": spread(
            [theirs / ours for theirs, ours in zip(*(seconds[when, top] for top in tops), strict=True)]
        )
        for when in ("cold", "again")
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--old-ff", type=Path, help="a version without snapshots, as the baseline of everyday work")
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=["tree", "work", "space"])
    parser.add_argument("--directory", type=Path, default=Path("."))
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if args.files < DIRECTORY_FILES or min(args.clients, args.rounds) < 1:
        parser.error(f"--files must be at least {DIRECTORY_FILES}, and --clients and --rounds at least 1")
    ff, old_ff, figures = args.ff.resolve(), args.old_ff and args.old_ff.resolve(), Figures()
    with tempfile.TemporaryDirectory(dir=args.directory) as scratch:
        work = Path(scratch).resolve()
        try:
            if args.only in (None, "tree"):
                figures |= large_tree(ff, work, args.files, args.clients, args.rounds)
            if args.only in (None, "work"):
                figures |= everyday_work(ff, old_ff, work, args.rounds)
            if args.only in (None, "space"):
                figures |= reading_and_space(ff, work, args.rounds)
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"{error}: {error.stderr}") from None
        finally:
            table("Snapshots", ["measure", "median [range]"], [[name, text(one)] for name, one in figures.items()])
    write(args.json, {"bench": "snapshots", "files": args.files, "clients": args.clients, "figures": figures})


if __name__ == "__main__":
    main()
