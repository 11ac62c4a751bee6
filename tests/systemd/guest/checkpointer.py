"""A stand-in for a trainer, which mostly sleeps: checkpointer.py RECORD-FILE STEPS [SIGTERM-SAVE-SECONDS]

It records each saved step outside its machine. A restarted rank must find the last of them, with the right content.
Like most programs, it handles no I/O error.
"""

import hashlib
import os
import signal
import socket
import sys
import time
import uuid
from pathlib import Path

CHECKPOINT_BYTES = 100_000
KEPT_CHECKPOINTS = 3
STEP_SECONDS = 1
RANK = os.environ.get("SLURM_ARRAY_TASK_ID") or os.environ["RANK"]
RECORDS = Path(sys.argv[1])
# Without this file, the remaining steps take no time.
SLOW_STEPS = Path("/records/slow-steps")


def record(event: str, step: int) -> None:
    with RECORDS.open("a") as file:
        file.write(f"{event} {RANK} {step} {socket.gethostname()} {time.monotonic()}\n")


def train(state: bytes) -> bytes:
    return hashlib.sha256(state).digest()


def serialize(state: bytes) -> bytes:
    return state + hashlib.shake_128(state).digest(CHECKPOINT_BYTES)


def resume(directory: Path) -> tuple[int, bytes]:
    lines = [line.split() for line in RECORDS.read_text().splitlines()]
    saved = max((int(line[2]) for line in lines if line[:2] == ["saved", RANK]), default=0)
    step = max((int(path.stem) for path in directory.iterdir() if path.suffix == ".checkpoint"), default=0)
    state = train(RANK.encode())
    if step < saved:
        record("lost", saved)
    if step:
        content = (directory / f"{step}.checkpoint").read_bytes()
        state = content[: len(state)]
        if content != serialize(state):
            record("damaged", step)
    record("resumed", step)
    return step, state


def save(directory: Path, step: int, state: bytes) -> None:
    partial = directory / f"{uuid.uuid4()}.partial"
    with partial.open("xb") as file:
        file.write(serialize(state))
        file.flush()
        os.fsync(file.fileno())
    partial.rename(directory / f"{step}.checkpoint")
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)
    record("saved", step)
    (directory / f"{step - KEPT_CHECKPOINTS}.checkpoint").unlink(missing_ok=True)


def main() -> None:
    started, steps = time.monotonic(), int(sys.argv[2])
    signals = []
    if sys.argv[3:]:
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    directory = Path(f"rank-{RANK}")
    directory.mkdir(exist_ok=True)
    first, state = resume(directory)
    for step in range(first + 1, steps + 1):
        state = train(state)
        if signals:
            time.sleep(int(sys.argv[3]))
            save(directory, step, state)
            record("terminated", step)
            sys.exit(128 + signal.SIGTERM)
        if SLOW_STEPS.exists():
            # A late write of an old attempt breaks the order of these lines.
            with open(f"attempts-{RANK}", "a") as file:
                file.write(f"{started}\n")
            save(directory, step, state)
            time.sleep(STEP_SECONDS)
    save(directory, steps, state)
    Path(f"result-{RANK}").write_text(f"{state.hex()}\n")


if __name__ == "__main__":
    main()
