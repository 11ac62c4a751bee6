"""Durable creates per second on a mount, with three control plane members relative to one.

    python tests/bench/creates.py --ff target/release/ff [--folder DIR] [--json FILE]

Both clusters run on this machine and keep their state on the disk of DIR; their rounds are interleaved. The disk's own
`fdatasync` rate is the baseline.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

ROUNDS = 7
SECONDS = 2.0


def creates(folder: Path, name: str) -> float:
    """The rate of sequential durable creates."""
    count, begun = 0, time.monotonic()
    while time.monotonic() - begun < SECONDS:
        file = os.open(folder / f"{name}-{count}", os.O_CREAT | os.O_WRONLY)
        os.fsync(file)
        os.close(file)
        count += 1
    return count / SECONDS


def syncs(path: Path) -> float:
    """The disk's fdatasync rate, for 200-byte appends to one file."""
    count, begun = 0, time.monotonic()
    file = os.open(path, os.O_CREAT | os.O_WRONLY)
    while time.monotonic() - begun < SECONDS / 2:
        os.pwrite(file, bytes(200), 200 * count)
        os.fdatasync(file)
        count += 1
    os.close(file)
    return count / (SECONDS / 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--folder", type=Path, default=Path("."))
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.folder) as scratch:

        def ff(members: int, *words: str) -> None:
            state = Path(scratch, f"state{members}")
            subprocess.run([args.ff, "--state", state, *words], check=True, stdout=subprocess.DEVNULL)

        mounts = {members: Path(scratch, f"mount{members}") for members in (1, 3)}
        rounds: list[tuple[float, float, float]] = []
        try:
            for members, mount in mounts.items():
                mount.mkdir()
                ff(members, "up", "--port-base", "0", "--control", str(members))
                ff(members, "fs", "mount", str(mount))
            for i in range(ROUNDS):
                alone, three = (creates(mount, str(i)) for mount in mounts.values())
                rounds.append((alone, three, syncs(Path(scratch, "bare"))))
        finally:
            for members, mount in mounts.items():
                ff(members, "fs", "umount", str(mount))
                ff(members, "down")
    ratios = sorted(three / alone for alone, three, _ in rounds)
    alone, three, disk = (statistics.median(column) for column in zip(*rounds, strict=True))
    print(f"durable creates by one program, three members relative to one: {statistics.median(ratios):.2f}", end=" ")
    print(f"[{ratios[0]:.2f}–{ratios[-1]:.2f}]; {three:.0f}/s and {alone:.0f}/s; fdatasync {disk:.0f}/s")
    if args.json:
        args.json.write_text(json.dumps({"rounds": rounds, "ratios": ratios}))


if __name__ == "__main__":
    main()
