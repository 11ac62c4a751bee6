"""Time and peak memory of `ff fs fsck` on a cluster with many files.

    python tests/bench/fsck.py --ff target/release/ff [--files N] [--written N] [--folder DIR] [--json FILE]

Each written file has one chunk with two replicas and takes 8 KiB in DIR. The other files are clones of those, which are much
faster to make. With `--written` equal to `--files`, every file has a chunk of its own. The check runs on the idle cluster, and
again during writes, whose new files make it list the metadata twice.
"""

import argparse
import json
import os
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import table, write

DIRECTORY_FILES = 1000


class Cluster:
    def __init__(self, ff: Path, state: Path) -> None:
        self.command = [str(ff), "--state", str(state)]
        self.state = state

    def run(self, *words: str) -> None:
        subprocess.run([*self.command, *words], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)

    def start(self) -> None:
        """Starts it without inline data, so that tiny files have chunks."""
        self.run("up", "--port-base", "0", "--agents", "1")
        self.run("down")
        with (self.state / "conf" / "meta.toml").open("a") as config:
            config.write('\n[meta.settings]\nsmall_files = "0"\n')
        self.run("up")

    def fsck(self) -> dict[str, float]:
        begun = time.monotonic()
        with subprocess.Popen([*self.command, "--json", "fs", "fsck"], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            output = process.stdout.read()
            _, status, usage = os.wait4(process.pid, 0)
        seconds = time.monotonic() - begun
        report = json.loads(output or "{}")
        if status != 0 or not report["complete"] or report["warnings"] or report["without_file"]:
            raise SystemExit(f"fsck did not find the cluster clean: {output[:2000]!r}")
        return {"files": report["files"], "chunks": report["chunks"], "s": seconds, "mib": usage.ru_maxrss / 1024}


def fill(cluster: Cluster, source: Path, files: int, written: int) -> None:
    source.mkdir()
    for number in range(DIRECTORY_FILES):
        (source / str(number)).write_bytes(b"x" * 100)
    originals, directories = written // DIRECTORY_FILES, files // DIRECTORY_FILES
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: cluster.run("fs", "put", "-r", str(source), f"/{n}"), range(originals)))
        clones = range(originals, directories)
        list(pool.map(lambda n: cluster.run("fs", "clone", f"/{n % originals}", f"/{n}"), clones))


def beside_writer(cluster: Cluster, source: Path) -> dict[str, float]:
    stop = threading.Event()

    def keep_writing() -> None:
        count = 0
        while not stop.is_set():
            cluster.run("fs", "put", str(source / "0"), f"/new-{count}")
            count += 1

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(keep_writing)
        try:
            return cluster.fsck()
        finally:
            stop.set()
            writer.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--written", type=int, default=100_000)
    parser.add_argument("--folder", type=Path, default=Path("."))
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    written = min(args.written, args.files)
    if written < DIRECTORY_FILES:
        parser.error(f"--files and --written must be at least {DIRECTORY_FILES}")
    with tempfile.TemporaryDirectory(dir=args.folder) as scratch:
        cluster, source = Cluster(args.ff.resolve(), Path(scratch, "state").resolve()), Path(scratch, "source")
        try:
            cluster.start()
            begun = time.monotonic()
            fill(cluster, source, args.files, written)
            print(f"made the files in {time.monotonic() - begun:.0f} s")
            runs = {"idle": cluster.fsck(), "beside a writer": beside_writer(cluster, source)}
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"{error}: {error.stderr.decode()}") from None
        finally:
            cluster.run("down")
    rows = [[name, r["files"], r["chunks"], f"{r['s']:.1f}", f"{r['mib']:.0f}"] for name, r in runs.items()]
    table("ff fs fsck", ["cluster", "files", "chunks", "seconds", "peak MiB"], rows)
    write(args.json, runs)


if __name__ == "__main__":
    main()
