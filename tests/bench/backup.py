"""`ff backup` against restic: the first backup, the full restore, and an incremental backup after 100 changes.

    python tests/bench/backup.py --ff target/release/ff [--files N] [--large-mib N] [--folder DIR] [--json FILE]

There are two data sets, one of small files and one of large files, all with different random contents. For the first backup and
the restore, restic works on a copy on the local disk. For the incremental backup, it scans the mount. It needs root and restic.
DIR needs about 16 KiB for each small file, and nine times the size of the large files.
"""

import argparse
import os
import random
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from common import drop_caches, table, write

DIRECTORY_FILES = 1000
SMALL_FILE_BYTES = 1024
LARGE_FILE_MIB = 128
CHANGES = 100
MIN_SPEED_RATIO = 1
MAX_INCREMENTAL_RATIO = 0.05


def run(*words: object) -> None:
    environment = os.environ | {"RESTIC_PASSWORD": "benchmark"}
    command = [str(word) for word in words]
    subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)


def timed(*words: object) -> float:
    """Starts with cold caches, and includes the time until the data are on disk."""
    drop_caches()
    begun = time.monotonic()
    run(*words)
    os.sync()
    return time.monotonic() - begun


def small_file(top: Path, number: int) -> Path:
    directory = number // DIRECTORY_FILES
    return top / str(directory // 32) / str(directory) / str(number)


def fill(source: Path, files: int, large_mib: int) -> None:
    for number in range(files):
        path = small_file(source / "small", number)
        if number % DIRECTORY_FILES == 0:
            path.parent.mkdir(parents=True)
        path.write_bytes(os.urandom(SMALL_FILE_BYTES))
    (source / "large").mkdir()
    for start in range(0, large_mib, LARGE_FILE_MIB):
        (source / "large" / str(start)).write_bytes(os.urandom(min(LARGE_FILE_MIB, large_mib - start) << 20))


def measure(ff: list[object], scratch: Path, files: int) -> dict[str, dict[str, float]]:
    results = {}
    restic: list[object] = ["restic", "--cache-dir", scratch / "cache", "--repo"]
    for name in ("large", "small"):
        ours, theirs, source = scratch / f"ff-{name}", scratch / f"restic-{name}", scratch / "source" / name
        run(*ff, "fs", "put", "-r", source, f"/{name}")
        run(*ff, "backup", "init", "--repo", ours)
        run(*restic, theirs, "init", "--repository-version", "2")
        results[f"first backup, {name} files"] = {
            "ff_s": timed(*ff, "backup", "run", f"/{name}", "--repo", ours),
            "restic_s": timed(*restic, theirs, "backup", source),
        }
        shutil.rmtree(source)
        results[f"restore, {name} files"] = {
            "ff_s": timed(*ff, "backup", "restore", "--to", f"/restored-{name}", "--repo", ours),
            "restic_s": timed(*restic, theirs, "restore", "latest", "--target", scratch / "restored"),
        }
        shutil.rmtree(scratch / "restored")

    mount = scratch / "mount"
    run(*ff, "fs", "mount", mount)
    try:
        scan = [*restic, scratch / "restic-small", "backup", mount / "small"]
        run(*scan)
        for number in random.Random(1).sample(range(files), CHANGES):
            small_file(mount / "small", number).write_bytes(os.urandom(SMALL_FILE_BYTES))
        results["incremental"] = {
            "ff_s": timed(*ff, "backup", "run", "/small", "--repo", scratch / "ff-small"),
            "restic_s": timed(*scan),
        }
    finally:
        run(*ff, "fs", "umount", mount)
    return results


def row(name: str, ff_s: float, restic_s: float) -> list[str]:
    if name == "incremental":
        verdict = [f"time {ff_s / restic_s:.3f}", f"at most {MAX_INCREMENTAL_RATIO}"]
    else:
        verdict = [f"speed {restic_s / ff_s:.2f}", f"at least {MIN_SPEED_RATIO}"]
    return [name, f"{ff_s:.1f}", f"{restic_s:.1f}", *verdict]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--large-mib", type=int, default=1024)
    parser.add_argument("--folder", type=Path, default=Path("."))
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if args.files < CHANGES:
        parser.error(f"--files must be at least {CHANGES}")
    with tempfile.TemporaryDirectory(dir=args.folder) as directory:
        scratch = Path(directory).resolve()
        ff: list[object] = [args.ff.resolve(), "--state", scratch / "state"]
        fill(scratch / "source", args.files, args.large_mib)
        try:
            run(*ff, "up", "--port-base", "0", "--agents", "1")
            results = measure(ff, scratch, args.files)
        except subprocess.CalledProcessError as error:
            raise SystemExit(f"{error}: {error.stderr.decode()}") from None
        finally:
            run(*ff, "down")
    rows = [row(name, **seconds) for name, seconds in results.items()]
    table("ff backup", ["measure", "ff (s)", "restic (s)", "relative to restic", "target"], rows)
    write(args.json, {"files": args.files, "large_mib": args.large_mib, **results})


if __name__ == "__main__":
    main()
