"""Batched reads and writes on an fs3 mount, without a system call for each. See docs/ring.md."""

import ctypes
import math
import os
import time
import weakref
from contextlib import suppress
from ctypes import POINTER, byref, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from errno import EINTR
from functools import cache
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike

from ._native import Text, call, functions

__all__ = ["Ring"]


@cache
def _library() -> ctypes.CDLL:
    return functions(
        ("fs3_ring_open", c_int, (c_int, c_uint32, c_size_t, POINTER(c_void_p))),
        ("fs3_ring_memory", c_void_p, (c_void_p, POINTER(c_size_t))),
        ("fs3_ring_add", c_int, (c_void_p, c_int, POINTER(c_uint64))),
        ("fs3_ring_read", c_int, (c_void_p, c_uint64, c_uint64, c_void_p, c_size_t, c_uint64)),
        ("fs3_ring_write", c_int, (c_void_p, c_uint64, c_uint64, c_void_p, c_size_t, c_uint64)),
        ("fs3_ring_wait", c_int, (c_void_p, c_size_t, c_int, c_void_p, c_size_t, POINTER(c_size_t))),
        ("fs3_ring_close", None, (c_void_p,)),
        ("ffr_prepare", c_int, (c_void_p, c_void_p, c_size_t, c_uint64, c_uint64, POINTER(c_void_p), Text)),
        ("ffr_run", c_int, (c_void_p, c_void_p, c_void_p, Text)),
        ("ffr_free", c_int, (c_void_p, c_void_p)),
    )


def _check(errno: int) -> None:
    if errno:
        raise OSError(errno, os.strerror(errno))


class _File(Protocol):
    def fileno(self) -> int: ...


File = int | _File


def _descriptor(file: File) -> int:
    return file if isinstance(file, int) else file.fileno()


def _read_table(file: ArrayLike, offsets: ArrayLike, sizes: ArrayLike, places: ArrayLike | None) -> np.ndarray:
    """One row for each read: file, offset, size and place."""
    offsets = np.asarray(offsets)
    if offsets.ndim != 1:
        raise ValueError(f"cannot read: `offsets` must have one dimension, but has shape {offsets.shape}")
    rows = np.empty((len(offsets), 4), np.uint64)
    columns = {"file": file, "offsets": offsets, "sizes": sizes, "places": 0 if places is None else places}
    for column, (name, given) in enumerate(columns.items()):
        values = np.asarray(given)
        # numpy makes floats of an empty list.
        if values.size and values.dtype.kind not in "iu":
            raise TypeError(f"cannot read: `{name}` must have integers of at most 64 bits, but has {values.dtype}")
        if values.shape not in ((), offsets.shape):
            raise ValueError(f"cannot read: `{name}` has shape {values.shape}, but there are {len(offsets)} offsets")
        rows[:, column] = values
    if places is None:
        np.cumsum(rows[:-1, 2], out=rows[1:, 3])
    return rows


def _writable_bytes(into: Any) -> np.ndarray:
    """The bytes of a buffer. The result keeps the buffer from being resized or closed."""
    try:
        view = memoryview(into)
    except TypeError:
        hint = "pass a numpy array, a bytearray, an mmap or `tensor.numpy()`"
        raise TypeError(f"cannot read into a {type(into).__name__}: {hint}") from None
    if view.readonly or (isinstance(into, np.ndarray) and into.dtype.hasobject) or view.format == "O":
        raise TypeError("cannot read into a buffer that is read-only or holds Python objects")
    if not view.c_contiguous:
        raise ValueError("cannot read into a buffer that is not C-contiguous")
    return np.frombuffer(view, np.uint8)


class Ring:
    """A request queue and buffer that this process shares with the mount that holds `file`.

    entries  the maximum number of requests in flight, at most 4096
    size     the size of `memory` in bytes, at most 256 MiB

    An OSError with errno ENOTSUP means that the file does not support rings; use ordinary reads instead.
    """

    memory: np.ndarray
    """The buffer of reads and writes. Do not touch a request's range until the request has completed."""

    def __init__(self, file: File, entries: int = 256, size: int = 8 << 20) -> None:
        handle, length = c_void_p(), c_size_t()
        _check(_library().fs3_ring_open(_descriptor(file), entries, size, byref(handle)))
        self._handle: c_void_p | None = handle
        self._start = _library().fs3_ring_memory(handle, byref(length))
        area = (ctypes.c_uint8 * length.value).from_address(self._start)
        self.memory = np.frombuffer(memoryview(area), np.uint8)
        # Arrays made of the memory hold `area`: the mapping lasts as long as the last of them.
        weakref.finalize(area, _library().fs3_ring_close, handle)
        self._pending = 0

    def _open(self) -> c_void_p:
        if self._handle is None:
            raise ValueError("the ring is closed")
        return self._handle

    def add(self, file: File) -> int:
        """Registers an open file, and returns its handle for `read` and `write`, valid until the file is closed."""
        name = c_uint64()
        _check(_library().fs3_ring_add(self._open(), _descriptor(file), byref(name)))
        return name.value

    def read(self, file: int, offset: int, place: int, size: int, tag: int = 0) -> None:
        """Queues a read of `size` bytes at `offset` of a file into `memory[place:]`."""
        _check(_library().fs3_ring_read(self._open(), file, offset, self._start + place, size, tag))
        self._pending += 1

    def read_many(
        self, file: ArrayLike, offsets: ArrayLike, sizes: ArrayLike, into: Any = None, places: ArrayLike | None = None
    ) -> np.ndarray:
        """Runs any number of reads without the GIL, and returns the byte count of each.

        file    a handle from `add`, or one for each read
        sizes   the size of all reads, or of each; a count is smaller only at the end of the file
        into    a writable buffer, by default `memory`. Reads into any other pass through `memory` and overwrite it
        places  the byte position of each read in `into`; by default the reads follow each other
        """
        # `memory` keeps the ring alive, even if a signal handler closes it.
        handle, memory = self._open(), self.memory
        target = _writable_bytes(memory if into is None else into)
        if self._pending:
            raise ValueError(f"cannot read: the ring has {self._pending} earlier requests; call `wait` first")
        rows, transfer = _read_table(file, offsets, sizes, places), c_void_p()
        counts = np.empty(len(rows), np.int64)
        try:
            arguments = rows.ctypes.data, len(rows), target.ctypes.data, target.size, byref(transfer)
            call(ValueError, _library().ffr_prepare, handle, *arguments)
            while True:
                # A signal returns control to Python, so that its handler can run.
                with suppress(InterruptedError):
                    call(ValueError, _library().ffr_run, handle, transfer, counts.ctypes.data)
                    return counts
        finally:
            # A later call would take the abandoned reads for its own.
            if transfer and _library().ffr_free(handle, transfer):
                self.close()

    def write(self, file: int, offset: int, place: int, size: int, tag: int = 0) -> None:
        """Queues a write of `memory[place:][:size]` to a file at `offset`. A completed write is durable."""
        _check(_library().fs3_ring_write(self._open(), file, offset, self._start + place, size, tag))
        self._pending += 1

    def wait(self, least: int | None = None, timeout: float | None = None) -> list[tuple[int, int]]:
        """Submits the queued requests, and waits for `least` completions (default: all) or for `timeout` seconds.

        Returns the tag of each completed request with its byte count, or with a negative errno.
        """
        done, count = np.empty((max(self._pending, 1), 2), np.int64), c_size_t()
        least = self._pending if least is None else least
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            left = -1 if end is None else max(0, math.ceil((end - time.monotonic()) * 1000))
            wait, into = _library().fs3_ring_wait, done.ctypes.data
            errno = wait(self._open(), least, left, into, len(done), byref(count))
            # Retry after a signal whose handler did not raise, as Python's own calls do.
            if errno != EINTR:
                break
        _check(errno)
        self._pending -= count.value
        return [(tag % 2**64, result) for tag, result in done[: count.value].tolist()]

    def close(self) -> None:
        """Closes the ring. Its memory is released when no array refers to it any more."""
        self._handle, self.memory = None, np.empty(0, np.uint8)
