"""A cluster on this machine, and mounts of it that run under another program."""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

TIMEOUT_SECONDS = 300


@contextmanager
def cluster(ff: Path, wrapper: Sequence[str] = ()) -> Iterator[Path]:
    """Yields the state directory of a cluster with three storage servers and two replicas. `wrapper` runs `ff up`."""
    with tempfile.TemporaryDirectory() as work:
        state = Path(work) / "state"
        up = ["up", "--port-base", "0", "--storage-servers", "3", "--replication", "2"]
        try:
            subprocess.run([*wrapper, ff, "--state", state, *up], stdout=subprocess.DEVNULL, check=True)
            yield state
        finally:
            subprocess.run([ff, "--state", state, "down"], stdout=subprocess.DEVNULL, check=False)


@contextmanager
def mount(ff: Path, state: Path, wrapper: Sequence[str], transport: str = "auto") -> Iterator[tuple[Path, int]]:
    """Yields the mount point and the process ID. Fails afterwards unless the process exits with 0."""
    directory = Path(tempfile.mkdtemp(dir=state.parent))
    command = [*wrapper, str(ff), "--state", str(state), "fs", "mount", "--foreground", str(directory)]
    process = subprocess.Popen(command, env={**os.environ, "FIREFLY_TRANSPORT": transport}, stdout=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not os.path.ismount(directory):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"cannot mount {directory}; see the errors above")
            time.sleep(0.1)
        yield directory, process.pid
    finally:
        process.terminate()
        code = process.wait(TIMEOUT_SECONDS)
    if code != 0:
        raise SystemExit(f"the mount at {directory} exited with {code}; see the errors above")
