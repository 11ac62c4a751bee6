"""Batched reads of byte ranges, for `cat_ranges` and `cat_file`."""

from collections.abc import Callable
from functools import cache
from typing import Any

from ._client import library

Range = tuple[Any, int | None, int | None]
"""A path, a start and an end."""


def per_path(bounds: Any, count: int) -> list[int | None]:
    """The bound of each range, from a list, a tuple or an array of them, or from one bound for all."""
    is_array = getattr(bounds, "ndim", 0) > 0
    return list(bounds) if is_array or isinstance(bounds, (list, tuple)) else [bounds] * count


def read_ranges(state: str | None, normalise: Callable[[Any], str], ranges: list[Range]) -> list[bytes | Exception]:
    """Returns the content or the error of each range."""
    results: dict[int, bytes | Exception] = {}
    paths: dict[str, int] = {}
    number = cache(lambda path: paths.setdefault(normalise(path), len(paths)))
    reads = {}
    for index, (path, start, end) in enumerate(ranges):
        try:
            reads[index] = number(path), slice(start, end)
        except (AttributeError, TypeError, ValueError) as error:
            results[index] = error
    try:
        results.update(zip(reads, library().Client(state).read_ranges(list(paths), list(reads.values())), strict=True))
    except OSError as error:
        results.update(dict.fromkeys(reads, error))
    return [results[index] for index in range(len(ranges))]
