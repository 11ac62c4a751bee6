"""Bindings to the Rust library (python/native), which copies, writes, commits and reads without the GIL."""

import atexit
import os
import socket
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from .._logging import get_logger
from .._native import library, threads
from .layout import CheckpointError

__all__ = [
    "Found",
    "Link",
    "MemoryCopy",
    "Save",
    "begin",
    "commit",
    "copy",
    "crc32c",
    "crc32c_at",
    "find",
    "job_attempt",
    "keep",
    "read",
]

_EXIT_TIMEOUT = 30.0
"""Seconds that an exiting process waits for the parts of other ranks."""

_library = library()
Link: Any = _library.Link
crc32c: Callable[[bytes], int] = _library.crc32c_of
crc32c_at: Callable[[int, int], int] = _library.crc32c_at


def copy(pieces: Sequence[tuple[int, int, int]]) -> None:
    """Copies memory. Each piece has a source address, a target address and a size."""
    _library.copy(pieces, threads())


def job_attempt() -> tuple[int, int]:
    """The number and the attempt of this process's job, or zeros outside a job."""
    return int(os.environ.get("FIREFLY_JOB_ID") or 0), int(os.environ.get("FIREFLY_EPOCH") or 0)


def begin(folder: str) -> int:
    """Registers a new run in the directory, which fences older runs."""
    return _library.begin(folder, *job_attempt())


class Found(NamedTuple):
    """A checkpoint on disk."""

    path: str
    lock: int | None
    """A descriptor that protects the checkpoint from deletion until it is closed."""
    run: int
    step: int


def find(folder: str, step: int | None) -> Found | None:
    """The latest checkpoint, or the latest of `step`."""
    # -1 has always meant the latest.
    if step is not None and not (hasattr(step, "__index__") and -1 <= int(step) < 1 << 63):
        raise ValueError(f"cannot load from {folder}: `step` must be a non-negative integer or None, got {step!r}")
    found = _library.find(folder, None if step is None or step == -1 else step)
    if found is None:
        return None
    lock, run, at = found
    return Found(os.path.join(folder, f"step-{at}.{run}"), lock, run, at)


def read(pieces: Sequence[tuple[str, int, int, int, int | None]], cached: bool) -> int | None:
    """Reads pieces (file, offset, address, size, CRC-32C). Returns the index of the first with a wrong checksum."""
    files: dict[str, int] = {}
    rows = [(files.setdefault(file, len(files)), *rest) for file, *rest in pieces]
    return _library.read(list(files), rows, threads(), bool(cached))


def commit(folder: str, run: int, step: int, ranks: int, expired: Sequence[str]) -> str | None:
    """Commits the parts of saves without `commits`. Returns any warning."""
    return _library.commit(folder, run, step, ranks, expired)


def keep(listener: socket.socket, folder: str, secret: bytes) -> None:
    """Stores the files that arrive at a socket, until the process exits. `secret` has 32 bytes."""
    _library.keep(listener.detach(), folder, secret)


class _Work:
    """Work on native threads. It keeps `owner` alive, which owns the memory."""

    commits = False

    def __init__(self, handle: Any, owner: object) -> None:
        self._handle, self._owner, self._process = handle, owner, os.getpid()
        self.warning: str | None = None
        _in_flight.add(self)

    def wait(self, committed: bool) -> None:
        """Waits until this part is written, or until the checkpoint is `committed`. Raises the save's error."""
        self.warning = self._handle.wait(committed and self.commits)

    def is_done(self) -> bool:
        """Whether its threads have finished."""
        return self._handle is None or self._handle.is_over()

    def complete(self) -> None:
        """Waits for the commit on behalf of a caller that never will, and logs any error."""
        if self._handle is None or self._process != os.getpid():
            return
        try:
            self.wait(committed=False)
            self._handle.give_up(_EXIT_TIMEOUT)
            self.wait(committed=True)
        except (CheckpointError, OSError) as error:
            # An in-memory checkpoint is expected to fail when its receiver exits.
            if isinstance(self, Save):
                get_logger("firefly").error("the last checkpoint was not saved: %s", error)

    def close(self) -> None:
        """Waits until its threads have finished."""
        self._handle = None

    def __del__(self) -> None:
        # The threads must end before `owner` is freed.
        self.close()


class Save(_Work):
    """A rank's part that is being written."""

    def __init__(
        self,
        folder: str,
        place: dict[str, int],
        commits: bool,
        expired: Sequence[str],
        file: tuple[int, int, int],
        check_at: int,
        checksums_at: int,
        pieces: Sequence[tuple[int, int]],
        owner: object,
    ) -> None:
        """
        expired  the names of the checkpoints to delete after the commit
        file     address, bytes, and bytes of the header
        """
        self.commits = commits
        numbers = [place[name] for name in ("run", "step", "rank", "ranks")]
        image = (*file, check_at, checksums_at)
        super().__init__(_library.Work.save(folder, numbers, commits, expired, image, pieces), owner)

    def __del__(self) -> None:
        # A program's `Checkpoints` usually goes out of scope before the exit handler runs.
        if hasattr(self, "_handle"):
            self.complete()
            self.close()


class MemoryCopy(_Work):
    """A rank's part that is being copied to shared memory."""

    def __init__(
        self,
        path: str,
        file: tuple[int, int, int],
        check_at: int,
        checksums_at: int,
        pieces: np.ndarray,
        owner: object,
        to: tuple[Link, int, int] | None = None,
    ) -> None:
        """
        pieces  rows of address, or 0 if already in the file; offset and size in the file
        to      the replica: its link, its slot and the rank number of the file
        """
        image = (*file, check_at, checksums_at)
        super().__init__(_library.Work.copy(path, image, pieces.tobytes(), threads(), to), owner)


_in_flight: weakref.WeakSet[_Work] = weakref.WeakSet()


@atexit.register
def finish_saves() -> None:
    """Completes the last checkpoint before the process exits."""
    for work in list(_in_flight):
        work.complete()
        work.close()
