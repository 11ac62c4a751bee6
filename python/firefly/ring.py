"""Batched reads and writes on an fs3 mount, without a system call for each. See docs/ring.md."""

import ctypes
import math
import operator
import os
import struct
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from errno import EAGAIN, EFBIG, EINTR, EINVAL, EMFILE, ENOMEM, ENOTCONN, ENOTSUP, ENOTTY, ENXIO, EPERM, EUSERS
from functools import cache
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike

from ._native import Text, call, call_blocking, functions

__all__ = ["Ring"]


@cache
def _library() -> ctypes.CDLL:
    return functions(
        ("fs3_ring_open", c_int, (c_int, c_uint32, c_size_t, POINTER(c_void_p))),
        ("fs3_ring_memory", c_void_p, (c_void_p, POINTER(c_size_t))),
        ("fs3_ring_add", c_int, (c_void_p, c_int, POINTER(c_uint64))),
        ("fs3_ring_wait", c_int, (c_void_p, c_size_t, c_int, c_void_p, c_size_t, POINTER(c_size_t))),
        ("fs3_ring_close", None, (c_void_p,)),
        ("ffr_queue", c_int, (c_void_p, c_char_p, c_size_t)),
        ("ffr_pending", c_size_t, (c_void_p,)),
        ("ffr_prepare", c_int, (c_void_p, c_void_p, c_size_t, c_uint64, c_uint64, POINTER(c_void_p), Text)),
        ("ffr_run", c_int, (c_void_p, c_void_p, c_void_p, Text)),
        ("ffr_free", c_int, (c_void_p, c_void_p)),
    )


_CAUSES = {
    ("open a ring", ENOTSUP): "the file is on no fs3 mount with rings; use ordinary reads",
    ("open a ring", EINVAL): "it can have 1 to 4096 entries, and up to 256 MiB",
    ("open a ring", EMFILE): "raise `ulimit -n`",
    ("open a ring", EUSERS): "the mount's `ulimit -n` or the memory allows no more rings; close some",
    ("open a ring", ENOMEM): "use a smaller ring, or raise `ulimit -v` of this process or of the mount",
    ("open a ring", EFBIG): "use a smaller ring, or raise `ulimit -f` of the mount",
    ("add a file to the ring", ENOTTY): "the file is on no fs3 mount",
    ("add a file to the ring", ENXIO): "the file is on another mount",
    ("queue a request", EINVAL): "its range is outside the ring's memory, or longer than 64 MiB",
    ("queue a request", EAGAIN): "all entries are in use; call `wait` first",
    ("queue a request", EPERM): "the ring belongs to the parent process; open another after a fork",
    ("wait for the ring", ENOTCONN): "the mount has ended; mount again, then reopen the files and the ring",
    ("wait for the ring", EPERM): "the ring belongs to the parent process; open another after a fork",
}
_MAX_C_INT = 2**31 - 1
_MAX_REQUEST_BYTES = 64 << 20
_pack_request = struct.Struct("=6Q").pack
_IN_USE = "cannot use the ring: another call is in progress; give each thread its own ring"


def _check(operation: str, errno: int) -> None:
    if errno:
        cause = _CAUSES.get((operation, errno))
        raise OSError(errno, f"cannot {operation}: {os.strerror(errno)}" + (f" ({cause})" if cause else ""))


class _File(Protocol):
    def fileno(self) -> int: ...


File = int | _File


def _descriptor(file: File) -> int:
    if isinstance(file, int):
        return file
    if not hasattr(file, "fileno"):
        raise TypeError(f"cannot use a {type(file).__name__} with a ring: pass an open file or its descriptor")
    return file.fileno()


def _count(number: int) -> int:
    """ctypes would wrap a number that is too large or negative. It becomes the largest one instead."""
    return number if 0 <= operator.index(number) < _MAX_C_INT else _MAX_C_INT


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

    entries  the maximum number of requests in flight, at most 4096. It is rounded up to a power of two
    size     the size of `memory` in bytes, at most 256 MiB

    An OSError with errno ENOTSUP means that the file does not support rings; use ordinary reads instead.
    """

    memory: np.ndarray
    """The buffer of reads and writes. Do not touch a request's range until the request has completed."""

    def __init__(self, file: File, entries: int = 256, size: int = 8 << 20) -> None:
        handle, length = c_void_p(), c_size_t()
        errno = _library().fs3_ring_open(_descriptor(file), _count(entries), _count(size), byref(handle))
        _check("open a ring", errno)
        self._handle: c_void_p | None = handle
        start = _library().fs3_ring_memory(handle, byref(length))
        area = (ctypes.c_uint8 * length.value).from_address(start)
        self.memory = np.frombuffer(memoryview(area), np.uint8)
        # Arrays made of the memory hold `area`: the mapping lasts as long as the last of them.
        weakref.finalize(area, _library().fs3_ring_close, handle)
        self._size, self._max_request_bytes = length.value, min(length.value, _MAX_REQUEST_BYTES)
        # Requests that the library has not got yet. The ring has a free entry for each.
        self._backlog: list[bytes] = []
        self._entries = self._max_backlog = operator.index(entries)
        # The library's calls release the GIL.
        self._lock = threading.Lock()
        _rings.add(self)

    @contextmanager
    def _exclusive(self) -> Iterator[c_void_p]:
        """Takes the lock, and passes the backlog to the library."""
        # The memory keeps the handle alive, even if the ring is closed meanwhile.
        _memory, handle = self.memory, self._handle
        if handle is None:
            raise ValueError("the ring is closed")
        if not self._lock.acquire(False):
            raise RuntimeError(_IN_USE)
        try:
            self._max_backlog = 0
            if count := len(self._backlog):
                requests, queue = b"".join(self._backlog[:count]), _library().ffr_queue
                del self._backlog[:count]
                _check("queue a request", queue(handle, requests, count))
            yield handle
        finally:
            # A signal handler can raise after any call.
            try:
                self._max_backlog = self._entries - _library().ffr_pending(handle)
            finally:
                self._lock.release()

    def _queue(self, is_write: bool, file: int, offset: int, place: int, size: int, tag: int) -> None:
        # A call of the library would cost as much CPU time as a small read. So valid requests are collected here.
        try:
            request = _pack_request(is_write, file, offset, place, size, tag)
            is_valid = offset < 2**63 and size <= self._max_request_bytes and place <= self._size - size
        except (struct.error, OverflowError):
            is_valid = False
        if is_valid and len(self._backlog) < self._max_backlog:
            self._backlog.append(request)
            return
        if not (0 <= offset < 2**63 and -(2**63) < place < 2**63 and -(2**63) < size < 2**63):
            raise ValueError(f"cannot queue a request: offset {offset}, place {place} or size {size} is out of range")
        # Negative numbers wrap around, as in C. What is no integer raises a TypeError.
        numbers = [operator.index(number) % 2**64 for number in (file, offset, place, size, tag)]
        with self._exclusive() as handle:
            _check("queue a request", _library().ffr_queue(handle, _pack_request(is_write, *numbers), 1))

    def add(self, file: File) -> int:
        """Registers an open file, and returns its handle for `read` and `write`, valid until the file is closed."""
        name = c_uint64()
        with self._exclusive() as handle:
            _check("add a file to the ring", _library().fs3_ring_add(handle, _descriptor(file), byref(name)))
        return name.value

    def read(self, file: int, offset: int, place: int, size: int, tag: int = 0) -> None:
        """Queues a read of `size` bytes at `offset` of a file into `memory[place:]`."""
        self._queue(False, file, offset, place, size, tag)

    def read_many(
        self, file: ArrayLike, offsets: ArrayLike, sizes: ArrayLike, into: Any = None, places: ArrayLike | None = None
    ) -> np.ndarray:
        """Runs any number of reads without the GIL, and returns the byte count of each.

        file    a handle from `add`, or one for each read
        sizes   the size of all reads, or of each; a count is smaller only at the end of the file
        into    a writable buffer, by default `memory`. Reads into any other pass through `memory` and overwrite it
        places  the byte position of each read in `into`; by default the reads follow each other
        """
        with self._exclusive() as handle:
            target = _writable_bytes(self.memory if into is None else into)
            if pending := _library().ffr_pending(handle):
                raise ValueError(f"cannot read: the ring has {pending} earlier requests; call `wait` first")
            return self._read_rows(handle, _read_table(file, offsets, sizes, places), target)

    def _read_rows(self, handle: c_void_p, rows: np.ndarray, target: np.ndarray) -> np.ndarray:
        counts, transfer = np.empty(len(rows), np.int64), c_void_p()
        try:
            arguments = rows.ctypes.data, len(rows), target.ctypes.data, target.size, byref(transfer)
            call(ValueError, _library().ffr_prepare, handle, *arguments)
            call_blocking(ValueError, _library().ffr_run, handle, transfer, counts.ctypes.data)
            return counts
        finally:
            # A later call would take the abandoned reads for its own.
            if transfer and _library().ffr_free(handle, transfer):
                self.close()

    def write(self, file: int, offset: int, place: int, size: int, tag: int = 0) -> None:
        """Queues a write of `memory[place:][:size]` to a file at `offset`. A completed write is durable."""
        self._queue(True, file, offset, place, size, tag)

    def wait(self, least: int | None = None, timeout: float | None = None) -> list[tuple[int, int]]:
        """Submits the queued requests, and waits for `least` completions (default: all) or for `timeout` seconds.

        Returns the tag of each completed request with its byte count, or with a negative errno.
        """
        if timeout is not None and math.isnan(timeout):
            raise ValueError("cannot wait for the ring: `timeout` is NaN; pass a number of seconds or None")
        with self._exclusive() as handle:
            pending = _library().ffr_pending(handle)
            done, count = np.empty((max(pending, 1), 2), np.int64), c_size_t()
            least = pending if least is None else _count(least)
            end = None if timeout is None else time.monotonic() + timeout
            while True:
                if self._handle is None:
                    raise ValueError("the ring is closed")
                left = -1 if end is None else math.ceil(min(max(0, end - time.monotonic()) * 1000, _MAX_C_INT))
                errno = _library().fs3_ring_wait(self._handle, least, left, done.ctypes.data, len(done), byref(count))
                # Retry after a signal whose handler did not raise, as Python's own calls do.
                if errno != EINTR:
                    break
            _check("wait for the ring", errno)
        return list(struct.iter_unpack("=Qq", done[: count.value].tobytes()))

    def close(self) -> None:
        """Closes the ring. Its memory is released when no array refers to it any more."""
        self._handle, self.memory = None, np.empty(0, np.uint8)
        self._disable_backlog()

    def _disable_backlog(self) -> None:
        """Makes each request take the path that reports errors."""
        self._entries = self._max_backlog = 0


_rings: weakref.WeakSet[Ring] = weakref.WeakSet()


def _after_fork() -> None:
    for ring in _rings:
        ring._disable_backlog()


os.register_at_fork(after_in_child=_after_fork)
