"""Packed samples: many samples in a few large files, read one batch at a time.

python/native/src/records reads and writes the files without the GIL. docs/formats.md describes the format.
"""

import ctypes
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint64, c_void_p
from functools import cache, partial
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from ._native import Text, call, call_blocking, functions, threads
from ._paths import local_path

__all__ = ["Records", "write_records"]


@cache
def _library() -> ctypes.CDLL:
    """Loads the library on first use, because `Batches` works without it."""
    return functions(
        ("ffd_open", c_int, (c_char_p, c_uint64, POINTER(c_void_p), c_void_p, Text)),
        ("ffd_start", c_int, (c_void_p, c_void_p, c_size_t, c_int, POINTER(c_void_p), Text)),
        ("ffd_wait", c_int, (c_void_p, c_int, c_void_p, Text)),
        ("ffd_forget", None, (c_void_p,)),
        ("ffd_check", c_int, (c_void_p, c_size_t, Text)),
        ("ffd_close", None, (c_void_p,)),
        ("ffd_create", c_int, (c_char_p, c_uint64, c_uint64, POINTER(c_void_p), Text)),
        ("ffd_append", c_int, (c_void_p, c_uint64, c_size_t, Text)),
        ("ffd_finish", c_int, (c_void_p, c_int, Text)),
    )


_call = partial(call, ValueError)

Path = str | os.PathLike[str]

_MAX_PREFETCHED_BATCHES = 2


def write_records(
    path: Path,
    samples: Iterable[Any],
    encode: Callable[[Any], Any] | None = None,
    *,
    part: int = 0,
    parts: int | None = None,
) -> int:
    """Packs samples into the file `path`, which appears atomically, and returns their number.

    encode       converts a sample to bytes; without it, samples must be bytes-like
    part, parts  for several processes that pack one data set: each writes one part into the directory `path`
    """
    if parts is not None and not 0 <= part < parts:
        raise ValueError(f"part {part} of {parts} does not exist")
    if parts is None and part:
        raise ValueError("`part` needs `parts`")
    writer = c_void_p()
    _call(_library().ffd_create, os.fsencode(local_path(path)), part, parts or 0, byref(writer))
    number, complete = 0, False
    try:
        for number, sample in enumerate(samples, 1):
            content = sample if encode is None else encode(sample)
            try:
                memory = np.frombuffer(content, np.uint8)
            except (TypeError, ValueError, BufferError) as error:
                what = f"{os.fspath(path)}: sample {number - 1} is {type(content).__name__}, not bytes"
                raise TypeError(f"{what}: pass `encode`, a function that converts it to bytes") from error
            _call(_library().ffd_append, writer, memory.ctypes.data, memory.size)
        complete = True
    finally:
        _call(_library().ffd_finish, writer, complete)
    return number


class _Batch:
    """Samples whose reads have started. It owns their memory."""

    def __init__(self, records: c_void_p, wanted: np.ndarray, prefetch: bool) -> None:
        self.process, self._count, self._handle = os.getpid(), len(wanted), c_void_p()
        _call(_library().ffd_start, records, wanted.ctypes.data, len(wanted), prefetch, byref(self._handle))
        self._free = weakref.finalize(self, _library().ffd_forget, self._handle)
        # Exit handlers and daemon threads may still use its views.
        self._free.atexit = False

    def contents(self, views: bool) -> list[bytes] | list[memoryview]:
        """Waits for the samples. Call it only once."""
        ranges = np.empty((self._count + 1, 2), np.uint64)
        call_blocking(ValueError, _library().ffd_wait, self._handle, views, ranges.ctypes.data)
        (address, size), *samples = ranges.tolist()
        # The views refer to the array, and the array refers to this object.
        self.__array_interface__ = {"version": 3, "typestr": "|u1", "shape": (size,), "data": (address, True)}
        memory = np.asarray(self).data
        if views:
            return [memory[start:end] for start, end in samples]
        contents = [memory[start:end].tobytes() for start, end in samples]
        self._free()
        return contents


class Records(Dataset[Any]):
    """The samples of a file or directory that `write_records` or FFRecord wrote.

    decode  converts bytes to a sample, in the worker that reads it
    cache   whether reads use the page cache; by default if the data set fits in half of the memory
    views   whether samples are read-only memoryviews instead of bytes; each keeps its whole batch in memory
    """

    def __init__(
        self, path: Path, decode: Callable[[Any], Any] | None = None, *, cache: bool | None = None, views: bool = False
    ) -> None:
        self.path, self.decode, self.cache, self.views = local_path(path), decode, cache, views
        self._prefetched: dict[bytes, _Batch] = {}
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        largest = memory // 2 if cache is None else 2**64 - 1 if cache else 0
        handle, about = c_void_p(), np.zeros(2, np.uint64)
        _call(_library().ffd_open, os.fsencode(path), largest, byref(handle), about.ctypes.data)
        self._handle = handle
        self._length, self._identity = map(int, about)
        weakref.finalize(self, _library().ffd_close, handle)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Any:
        return next(self.read([index]))

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Returns a batch for torch's DataLoader."""
        # A subclass that overrides both methods applies its changes itself.
        if not reads_batches(self) and type(self).__getitems__ is Records.__getitems__:
            return [self[index] for index in indices]
        return list(self.read(indices))

    def read(self, indices: Sequence[int]) -> Iterator[Any]:
        """Reads several samples in one request. The iterator decodes them lazily."""
        contents = self._take_batch(self._checked(indices), prefetch=False).contents(self.views)
        return iter(contents) if self.decode is None else map(self.decode, contents)

    def prefetch(self, indices: Sequence[int]) -> None:
        """Starts to read a batch for a later `read` of the same indices, which reports any error.

        The two latest batches are kept. `Batches` calls it by itself.
        """
        with suppress(IndexError, OSError, TypeError, ValueError):
            wanted = self._checked(indices)
            key = wanted.tobytes()
            # Evict first, so that the new batch can reuse the memory.
            others = [other for other in list(self._prefetched) if other != key]
            for oldest in others[::-1][_MAX_PREFETCHED_BATCHES - 1 :]:
                self._prefetched.pop(oldest, None)
            self._prefetched[key] = self._take_batch(wanted, prefetch=True)

    def check(self) -> None:
        """Reads all samples, and raises an error if one is corrupt."""
        _call(_library().ffd_check, self._handle, threads())

    def _take_batch(self, wanted: np.ndarray, *, prefetch: bool) -> _Batch:
        """Removes the batch from the prefetched ones, or starts it. A forked process cannot use its parent's."""
        batch = self._prefetched.pop(wanted.tobytes(), None)
        if batch is None or batch.process != os.getpid():
            return _Batch(self._handle, wanted, prefetch=prefetch)
        return batch

    def _checked(self, indices: Sequence[int]) -> np.ndarray:
        given = np.asarray(indices).reshape(-1)
        # numpy keeps integers beyond 64 bits as objects.
        if given.dtype.kind not in "iu" and (others := [one for one in given.tolist() if not _is_integer(one)]):
            raise TypeError(f"{self.path}: the indices of samples must be integers, not {type(others[0]).__name__}s")
        # Compared before the conversion, which would wrap a large unsigned index.
        outside = (given < -self._length) | (given >= self._length)
        if outside.any():
            index = indices[int(outside.argmax())]
            raise IndexError(f"{self.path}: sample {index} is out of range for {self._length} samples")
        wanted = given.astype(np.int64, copy=False)
        return np.where(wanted < 0, wanted + self._length, wanted)

    def __getstate__(self) -> dict[str, Any]:
        options = {"path": self.path, "decode": self.decode, "cache": self.cache, "views": self.views}
        state: dict[str, Any] = {**options, "identity": self._identity}
        if not reads_batches(self):
            # The `__getitem__` of a subclass may depend on other arguments of its constructor.
            own = {*options, "_prefetched", "_handle", "_length", "_identity"}
            state["attributes"] = {name: value for name, value in vars(self).items() if name not in own}
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Reopens the files in a worker that was spawned instead of forked."""
        owner = Records if "attributes" in state else type(self)
        owner.__init__(self, state["path"], state["decode"], cache=state["cache"])
        vars(self).update(state.get("attributes", {}), views=state.get("views", False))
        if self._identity != state["identity"]:
            raise ValueError(f"{self.path}: the data set changed since this process's parent opened it")


def _is_integer(value: object) -> bool:
    return hasattr(value, "__index__") and not isinstance(value, bool)


def reads_batches(dataset: object) -> bool:
    """Whether `dataset.read` returns the same samples as indexing, which a subclass may have overridden."""
    return isinstance(dataset, Records) and type(dataset).__getitem__ is Records.__getitem__


def detached(sample: Any) -> Any:
    """Converts a view of packed samples to bytes, and returns anything else as it is."""
    is_view = isinstance(sample, memoryview) and isinstance(getattr(sample.obj, "base", None), _Batch)
    return bytes(sample) if is_view else sample
