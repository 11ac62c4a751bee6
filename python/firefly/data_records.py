"""Packed samples: many samples in a few large files, read one batch at a time.

python/native/src/records reads and writes the files without the GIL. docs/formats.md describes the format.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from ._native import library, threads
from ._paths import local_path

__all__ = ["Records", "write_records"]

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
    writer = library().Writer(os.fsdecode(local_path(path)), part, parts or 0)
    number, complete = 0, False
    try:
        for number, sample in enumerate(samples, 1):
            content = sample if encode is None else encode(sample)
            try:
                memory = np.frombuffer(content, np.uint8)
            except (TypeError, ValueError, BufferError) as error:
                what = f"{os.fspath(path)}: sample {number - 1} is {type(content).__name__}, not bytes"
                raise TypeError(f"{what}: pass `encode`, a function that converts it to bytes") from error
            writer.append(memory)
        complete = True
    finally:
        writer.finish(complete)
    return number


class _BatchMemory(np.ndarray):
    """The memory of a batch's views. `detached` recognises them by this type."""


def _views(batch: Any) -> list[memoryview]:
    ranges = batch.ranges()
    memory = np.asarray(batch).view(_BatchMemory).data
    return [memory[start:end] for start, end in ranges]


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
        self._prefetched: dict[bytes, Any] = {}
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        largest = memory // 2 if cache is None else 2**64 - 1 if cache else 0
        self._handle = library().Records(os.fsdecode(path), largest)
        self._length, self._identity = self._handle.describe()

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
        batch = self._take_batch(self._checked(indices), prefetch=False)
        contents = _views(batch) if self.views else batch.copies()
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
        self._handle.check(threads())

    def _take_batch(self, wanted: np.ndarray, *, prefetch: bool) -> Any:
        """Removes the batch from the prefetched ones, or starts it. A forked process cannot use its parent's."""
        batch = self._prefetched.pop(wanted.tobytes(), None)
        if batch is None or batch.process != os.getpid():
            return self._handle.start(wanted.tobytes(), prefetch)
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
    is_view = isinstance(sample, memoryview) and isinstance(sample.obj, _BatchMemory)
    return bytes(sample) if is_view else sample
