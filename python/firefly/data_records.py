"""Packed samples: many samples in a few large files, read one batch at a time.

python/native/src/records reads and writes the files without the GIL. docs/formats.md describes the format.
"""

import ctypes
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint64, c_void_p
from functools import cache, partial
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from ._native import Text, call, functions, threads

__all__ = ["Records", "write_records"]


@cache
def _library() -> ctypes.CDLL:
    """Loads the library on first use, because `Batches` works without it."""
    return functions(
        ("ffd_open", c_int, (c_char_p, c_uint64, POINTER(c_void_p), c_void_p, Text)),
        ("ffd_read", c_int, (c_void_p, c_void_p, c_size_t, c_void_p, POINTER(c_void_p), Text)),
        ("ffd_forget", None, (c_void_p,)),
        ("ffd_check", c_int, (c_void_p, c_size_t, Text)),
        ("ffd_close", None, (c_void_p,)),
        ("ffd_create", c_int, (c_char_p, c_uint64, c_uint64, POINTER(c_void_p), Text)),
        ("ffd_append", c_int, (c_void_p, c_uint64, c_size_t, Text)),
        ("ffd_finish", c_int, (c_void_p, c_int, Text)),
    )


_call = partial(call, ValueError)

Path = str | os.PathLike[str]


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
    _call(_library().ffd_create, os.fsencode(path), part, parts or 0, byref(writer))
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


class Records(Dataset[Any]):
    """The samples of a file or directory that `write_records` or FFRecord wrote.

    decode  converts bytes to a sample, in the worker that reads it
    cache   whether reads use the page cache; by default if the data set fits in half of the memory
    """

    def __init__(self, path: Path, decode: Callable[[bytes], Any] | None = None, *, cache: bool | None = None) -> None:
        self.path, self.decode, self.cache = os.fspath(path), decode, cache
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
        return list(self.read(indices))

    def read(self, indices: Sequence[int]) -> Iterator[Any]:
        """Reads several samples in one request. The iterator decodes them lazily."""
        contents = self._contents(indices)
        return iter(contents) if self.decode is None else map(self.decode, contents)

    def check(self) -> None:
        """Reads all samples, and raises an error if one is corrupt."""
        _call(_library().ffd_check, self._handle, threads())

    def _contents(self, indices: Sequence[int]) -> list[bytes]:
        wanted = np.asarray(indices, np.int64).reshape(-1)
        wanted = np.where(wanted < 0, wanted + self._length, wanted)
        outside = (wanted < 0) | (wanted >= self._length)
        if outside.any():
            index = indices[int(outside.argmax())]
            raise IndexError(f"{self.path}: sample {index} is out of range for {self._length} samples")
        places, batch = np.empty((len(wanted), 2), np.uint64), c_void_p()
        _call(_library().ffd_read, self._handle, wanted.ctypes.data, len(wanted), places.ctypes.data, byref(batch))
        try:
            return [ctypes.string_at(at, size) for at, size in places.tolist()]
        finally:
            _library().ffd_forget(batch)

    def __getstate__(self) -> dict[str, Any]:
        return {"path": self.path, "decode": self.decode, "cache": self.cache, "identity": self._identity}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Reopens the files in a worker that was spawned instead of forked."""
        self.__init__(state["path"], state["decode"], cache=state["cache"])  # type: ignore[misc]
        if self._identity != state["identity"]:
            raise ValueError(f"{self.path}: the data set changed since this process's parent opened it")
