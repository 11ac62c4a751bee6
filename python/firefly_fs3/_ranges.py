"""Batched reads of byte ranges, for `cat_ranges` and `cat_file`."""

from collections.abc import Callable
from functools import cache
from typing import Any

from . import _client

Range = tuple[Any, int | None, int | None]
"""A path, a start and an end."""


def per_path(bounds: Any, count: int) -> list[int | None]:
    """The bound of each range, from a list, a tuple or an array of them, or from one bound for all."""
    is_array = getattr(bounds, "ndim", 0) > 0
    return list(bounds) if is_array or isinstance(bounds, (list, tuple)) else [bounds] * count


def read_ranges(state: str | None, normalise: Callable[[Any], str], ranges: list[Range]) -> list[bytes | Exception]:
    """Returns the content or the error of each range."""
    results: list[bytes | Exception] = [b""] * len(ranges)
    encode = cache(lambda path: _client.encode(normalise(path)))
    by_path: dict[str, list[int]] = {}
    for index, (path, _, _) in enumerate(ranges):
        try:
            by_path.setdefault(encode(path), []).append(index)
        except (AttributeError, TypeError, ValueError) as error:
            results[index] = error
    try:
        handle, files = _client.open_many(_client.connection(state), list(by_path))
    except OSError as error:
        return [result if isinstance(result, Exception) else error for result in results]
    try:
        reads: dict[int, tuple[int, int, int]] = {}
        for indices, file in zip(by_path.values(), files, strict=True):
            for index in indices:
                read = file if isinstance(file, OSError) else _resolve(*file, *ranges[index][1:])
                if isinstance(read, Exception):
                    results[index] = read
                else:
                    reads[index] = read
        for index, result in zip(reads, _client.read_ranges(handle, list(reads.values())), strict=True):
            results[index] = result
    finally:
        _client.close(handle)
    return results


def _resolve(file: int, size: int, start: int | None, end: int | None) -> tuple[int, int, int] | TypeError:
    try:
        first, last, _ = slice(start, end).indices(size)
    except TypeError as error:
        return error
    return file, first, max(last - first, 0)
