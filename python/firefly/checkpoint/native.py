"""Bindings to the Rust library (python/native), which copies, writes, commits and reads without the GIL."""

import atexit
import ctypes
import os
import socket
import weakref
from collections.abc import Callable, Sequence
from ctypes import POINTER, Structure, byref, c_char_p, c_int, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from functools import partial
from typing import NamedTuple

import numpy as np

from .._logging import get_logger
from .._native import TEXT_BYTES, Text, call, functions, table, threads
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


class _Request(Structure):
    _fields_ = (
        ("folder", c_char_p),
        *((name, c_uint64) for name in ("run", "step", "rank", "ranks", "commits")),
        ("expired", c_char_p),
        *((name, c_uint64) for name in ("file", "bytes", "header", "check_at", "checksums_at")),
        ("pieces", c_void_p),
        ("count", c_uint64),
    )


class _CopyRequest(Structure):
    _fields_ = (
        ("place", c_char_p),
        *((name, c_uint64) for name in ("file", "bytes", "header", "check_at", "checksums_at")),
        ("pieces", c_void_p),
        *((name, c_uint64) for name in ("count", "threads")),
        ("link", c_void_p),
        *((name, c_uint64) for name in ("slot", "number")),
    )


_library = functions(
    ("ffc_copy", None, (c_void_p, c_size_t, c_size_t)),
    ("ffc_crc32c", c_uint32, (c_void_p, c_size_t)),
    ("ffc_begin", c_int, (c_char_p, c_uint64, c_uint64, POINTER(c_uint64), Text)),
    ("ffc_open", c_int, (c_char_p, c_int64, c_void_p, Text)),
    ("ffc_read", c_int, (c_void_p, c_size_t, c_void_p, c_size_t, c_size_t, c_int, POINTER(c_int64), Text)),
    ("ffc_save", c_int, (POINTER(_Request), POINTER(c_void_p), Text)),
    ("ffc_shadow", c_int, (POINTER(_CopyRequest), POINTER(c_void_p), Text)),
    ("ffc_keep", c_int, (c_int, c_char_p, c_char_p, Text)),
    ("ffc_link", c_int, (c_char_p, c_char_p, POINTER(c_void_p), Text)),
    ("ffc_unlink", None, (c_void_p,)),
    ("ffc_is_over", c_int, (c_void_p,)),
    ("ffc_wait", c_int, (c_void_p, c_int, Text, Text)),
    ("ffc_give_up", None, (c_void_p, c_uint64)),
    ("ffc_free", None, (c_void_p,)),
    ("ffc_commit", c_int, (c_char_p, *(c_uint64,) * 3, c_char_p, Text, Text)),
)
_call = partial(call, CheckpointError)


def copy(pieces: Sequence[tuple[int, int, int]]) -> None:
    """Copies memory. Each piece has a source address, a target address and a size."""
    rows = table(pieces, 3)
    _library.ffc_copy(rows.ctypes.data, len(rows), threads())


def crc32c(content: bytes) -> int:
    return _library.ffc_crc32c(content, len(content))


def crc32c_at(address: int, size: int) -> int:
    return _library.ffc_crc32c(address, size)


def job_attempt() -> tuple[int, int]:
    """The number and the attempt of this process's job, or zeros outside a job."""
    return int(os.environ.get("FIREFLY_JOB_ID") or 0), int(os.environ.get("FIREFLY_EPOCH") or 0)


def begin(folder: str) -> int:
    """Registers a new run in the directory, which fences older runs."""
    run = c_uint64()
    _call(_library.ffc_begin, os.fsencode(folder), *job_attempt(), byref(run))
    return run.value


class Found(NamedTuple):
    """A checkpoint on disk."""

    path: str
    lock: int | None
    """A descriptor that protects the checkpoint from deletion until it is closed."""
    run: int
    step: int


def find(folder: str, step: int | None) -> Found | None:
    """The latest checkpoint, or the latest of `step`."""
    # ctypes would wrap a larger number. -1 has always meant the latest.
    if step is not None and not (hasattr(step, "__index__") and -1 <= int(step) < 1 << 63):
        raise ValueError(f"cannot load from {folder}: `step` must be a non-negative integer or None, got {step!r}")
    found = np.zeros(3, np.int64)
    _call(_library.ffc_open, os.fsencode(folder), -1 if step is None else step, found.ctypes.data)
    run, at, file = map(int, found)
    if run == 0:
        return None
    return Found(os.path.join(folder, f"step-{at}.{run}"), None if file < 0 else file, run, at)


def read(pieces: Sequence[tuple[str, int, int, int, int]], cached: bool) -> int | None:
    """Reads pieces (file, offset, address, size, CRC-32C). Returns the index of the first with a wrong checksum."""
    files: dict[str, int] = {}
    rows = table([(files.setdefault(file, len(files)), *rest) for file, *rest in pieces], 5)
    paths, wrong = (c_char_p * len(files))(*map(os.fsencode, files)), c_int64()
    _call(_library.ffc_read, paths, len(paths), rows.ctypes.data, len(rows), threads(), cached, byref(wrong))
    return None if wrong.value < 0 else wrong.value


def commit(folder: str, run: int, step: int, ranks: int, expired: Sequence[str]) -> str:
    """Commits the parts of saves without `commits`. Returns a warning, or an empty string."""
    warning = ctypes.create_string_buffer(TEXT_BYTES)
    text = Text(ctypes.addressof(warning), TEXT_BYTES)
    _call(_library.ffc_commit, os.fsencode(folder), run, step, ranks, " ".join(expired).encode(), text)
    return warning.value.decode(errors="replace")


def keep(listener: socket.socket, folder: str, secret: bytes) -> None:
    """Stores the files that arrive at a socket, until the process exits. `secret` has 32 bytes."""
    _call(_library.ffc_keep, listener.detach(), os.fsencode(folder), secret)


class Link:
    """The connection to the rank that stores the replicas of our files."""

    def __init__(self, address: str, secret: bytes) -> None:
        self.handle = c_void_p()
        _call(_library.ffc_link, address.encode(), secret, byref(self.handle))

    def __del__(self) -> None:
        if self.handle:
            _library.ffc_unlink(self.handle)


class _Work:
    """Work on native threads. It keeps `owner` alive, which owns the memory."""

    commits = False

    def __init__(self, function: Callable[..., int], request: Structure, owner: object) -> None:
        self._owner, self._process = owner, os.getpid()
        self.warning = ""
        handle = c_void_p()
        _call(function, byref(request), byref(handle))
        self._handle: c_void_p | None = handle
        _in_flight.add(self)

    def wait(self, committed: bool) -> None:
        """Waits until this part is written, or until the checkpoint is `committed`. Raises the save's error."""
        warning = ctypes.create_string_buffer(TEXT_BYTES)
        text = Text(ctypes.addressof(warning), TEXT_BYTES)
        _call(_library.ffc_wait, self._handle, committed and self.commits, text)
        self.warning = warning.value.decode(errors="replace")

    def is_done(self) -> bool:
        """Whether its threads have finished."""
        return self._handle is None or bool(_library.ffc_is_over(self._handle))

    def give_up(self, seconds: float = 0) -> None:
        """Abandons the commit if a rank's part is still missing after `seconds`."""
        _library.ffc_give_up(self._handle, int(seconds * 1000))

    def complete(self) -> None:
        """Waits for the commit on behalf of a caller that never will, and logs any error."""
        if self._handle is None or self._process != os.getpid():
            return
        try:
            self.wait(committed=False)
            self.give_up(_EXIT_TIMEOUT)
            self.wait(committed=True)
        except (CheckpointError, OSError) as error:
            # An in-memory checkpoint is expected to fail when its receiver exits.
            if isinstance(self, Save):
                get_logger("firefly").error("the last checkpoint was not saved: %s", error)

    def close(self) -> None:
        """Waits until its threads have finished."""
        handle, self._handle = self._handle, None
        if handle is not None and os.getpid() == self._process:  # a forked child has no such threads
            _library.ffc_free(handle)

    def __del__(self) -> None:
        if getattr(self, "_handle", None) is not None:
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
        rows = table(pieces, 2)
        at, size, header = file
        request = _Request(
            folder=os.fsencode(folder), commits=commits, expired=" ".join(expired).encode(), **place,
            file=at, bytes=size, header=header, check_at=check_at, checksums_at=checksums_at,
            pieces=rows.ctypes.data, count=len(rows),
        )  # fmt: skip
        super().__init__(_library.ffc_save, request, owner)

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
        link, slot, number = to or (None, 0, 0)
        at, size, header = file
        request = _CopyRequest(
            place=os.fsencode(path), file=at, bytes=size, header=header, check_at=check_at, checksums_at=checksums_at,
            pieces=pieces.ctypes.data, count=len(pieces), threads=threads(), link=link and link.handle, slot=slot, number=number,
        )  # fmt: skip
        super().__init__(_library.ffc_shadow, request, (owner, link))


_in_flight: weakref.WeakSet[_Work] = weakref.WeakSet()


@atexit.register
def _finish() -> None:
    """Completes the last checkpoint before the process exits."""
    for work in list(_in_flight):
        work.complete()
        work.close()
