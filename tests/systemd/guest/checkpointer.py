"""A stand-in for a trainer, whose ranks save a checkpoint at every step: checkpointer.py RECORD-FILE

It records each saved step outside its machine. A restarted rank must find the last of them, with the right content.
"""

import hashlib
import itertools
import os
import socket
import sys
import time
import uuid
from pathlib import Path

CHECKPOINT_BYTES = 100_000
KEPT_CHECKPOINTS = 3
STEP_SECONDS = 1
RANK = os.environ["RANK"]
RECORDS = Path(sys.argv[1])


def record(event: str, step: int) -> None:
    with RECORDS.open("a") as file:
        file.write(f"{event} {RANK} {step} {socket.gethostname()} {time.monotonic()}\n")


def state(step: int) -> bytes:
    return hashlib.shake_128(f"{RANK} {step}".encode()).digest(CHECKPOINT_BYTES)


def resume(directory: Path) -> int:
    lines = [line.split() for line in RECORDS.read_text().splitlines()]
    saved = max((int(line[2]) for line in lines if line[:2] == ["saved", RANK]), default=0)
    step = max((int(path.stem) for path in directory.glob("*.checkpoint")), default=0)
    if step < saved:
        record("lost", saved)
    elif step and (directory / f"{step}.checkpoint").read_bytes() != state(step):
        record("damaged", step)
    record("resumed", step)
    return step


def save(directory: Path, step: int) -> None:
    partial = directory / f"{uuid.uuid4()}.partial"
    with partial.open("xb") as file:
        file.write(state(step))
        file.flush()
        os.fsync(file.fileno())
    partial.rename(directory / f"{step}.checkpoint")
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)
    record("saved", step)
    (directory / f"{step - KEPT_CHECKPOINTS}.checkpoint").unlink(missing_ok=True)


def main() -> None:
    directory = Path(f"rank-{RANK}")
    directory.mkdir(exist_ok=True)
    for step in itertools.count(resume(directory) + 1):
        if Path("finish").exists():
            return
        save(directory, step)
        time.sleep(STEP_SECONDS)


if __name__ == "__main__":
    main()
