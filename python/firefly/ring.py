"""Batched reads and writes on an fs3 mount, without a system call for each. See docs/mounting.md#ring-io."""

import math
import operator
import os
from collections.abc import Callable
from errno import EAGAIN, EFBIG, EINVAL, EMFILE, ENOMEM, ENOTCONN, ENOTSUP, ENOTTY, ENXIO, EPERM, EUSERS
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike

from ._native import library

__all__ = ["Ring"]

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


def _explained(operation: str, error: OSError) -> OSError:
    errno = error.errno or 0
    cause = _CAUSES.get((operation, errno))
    return OSError(errno, f"cannot {operation}: {os.strerror(errno)}" + (f" ({cause})" if cause else ""))


def _call(operation: str, function: Callable[..., Any], *arguments: object) -> Any:
    try:
        return function(*arguments)
    except OSError as error:
        raise _explained(operation, error) from None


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
    """A number that is too large or negative becomes the largest one."""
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
        self._ring = _call("open a ring", library().Ring, _descriptor(file), _count(entries), _count(size))
        # The array keeps the mapping alive, and so does every array that is made of it.
        self.memory = np.asarray(self._ring)

    def _open(self) -> Any:
        if self._ring is None:
            raise ValueError("the ring is closed")
        return self._ring

    def _queue(self, is_write: bool, file: int, offset: int, place: int, size: int, tag: int) -> None:
        if not (0 <= offset < 2**63 and -(2**63) < place < 2**63 and -(2**63) < size < 2**63):
            raise ValueError(f"cannot queue a request: offset {offset}, place {place} or size {size} is out of range")
        # `_call` would add much to the CPU time of a small read.
        try:
            self._open().queue(is_write, file, offset, place, size, tag)
        except OSError as error:
            raise _explained("queue a request", error) from None
        except OverflowError:
            # Negative numbers wrap around, as in C.
            numbers = [operator.index(number) % 2**64 for number in (file, offset, place, size, tag)]
            _call("queue a request", self._open().queue, is_write, *numbers)

    def add(self, file: File) -> int:
        """Registers an open file, and returns its handle for `read` and `write`, valid until the file is closed."""
        return _call("add a file to the ring", self._open().add, _descriptor(file))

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
        ring, target = self._open(), _writable_bytes(self.memory if into is None else into)
        return np.frombuffer(ring.read_many(_read_table(file, offsets, sizes, places).tobytes(), target), np.int64)

    def write(self, file: int, offset: int, place: int, size: int, tag: int = 0) -> None:
        """Queues a write of `memory[place:][:size]` to a file at `offset`. A completed write is durable."""
        self._queue(True, file, offset, place, size, tag)

    def wait(self, least: int | None = None, timeout: float | None = None) -> list[tuple[int, int]]:
        """Submits the queued requests, and waits for `least` completions (default: all) or for `timeout` seconds.

        Returns the tag of each completed request with its byte count, or with a negative errno.
        """
        if timeout is not None and math.isnan(timeout):
            raise ValueError("cannot wait for the ring: `timeout` is NaN; pass a number of seconds or None")
        return _call("wait for the ring", self._open().wait, _MAX_C_INT if least is None else _count(least), timeout)

    def close(self) -> None:
        """Closes the ring. Its memory is released when no array refers to it any more."""
        ring, self._ring, self.memory = self._ring, None, np.empty(0, np.uint8)
        if ring is not None:
            ring.close()
