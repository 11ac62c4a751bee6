"""Fingerprints of an iterable's samples, which show whether all its readers get the same samples in the same order.

Each worker of each rank iterates the data set itself and picks its positions. Readers with different orders would
lose some samples and repeat others.
"""

import math
import os
import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy
import torch

__all__ = ["HEAD", "Marks", "first_difference", "is_marked", "mark"]

HEAD = 16
"""The number of samples that are compared before the first batch of a pass."""
# A sample may refer to a large object, such as its data set.
_MAX_DEPTH, _MAX_LEAVES = 6, 100_000
_MAX_ELEMENTS = 1024

Marks = dict[int, tuple[int, float]]
"""By position in the iterable: a checksum of the sample's exact values, and a weighted sum of its floats."""


def is_marked(position: int) -> bool:
    """Whether a position is compared: the first `HEAD`, and then eight in each doubling."""
    return position < HEAD or position % (1 << (position.bit_length() - 4)) == 0


def first_difference(one: Marks, other: Marks) -> int | None:
    """The first common position with different samples. Rounding may differ between CPUs and libraries."""
    for position in sorted(one.keys() & other.keys()):
        (exact, real), (other_exact, other_real) = one[position], other[position]
        if exact != other_exact or not math.isclose(real, other_real, rel_tol=1e-4, abs_tol=1e-6):
            return position
    return None


def mark(sample: Any) -> tuple[int, float]:
    """A sample's fingerprint. Unlike a mean, its weighted sum also tells normalized samples apart."""
    exact, real = 0, [numpy.zeros(0)]
    for leaf in islice(_leaves(sample, _MAX_DEPTH), _MAX_LEAVES):
        if isinstance(leaf, numpy.ndarray):
            real.append(leaf)
        else:
            exact = zlib.crc32(leaf, exact)
    values = numpy.nan_to_num(numpy.concatenate(real), posinf=0.0, neginf=0.0)
    return exact, float(values @ numpy.cos(numpy.arange(len(values))))


def _leaves(value: Any, depth: int) -> Iterator[bytes | numpy.ndarray]:
    """Yields exact values as bytes, and floats as arrays."""
    if isinstance(value, torch.Tensor):
        try:
            value = (value.cpu().double() if value.is_floating_point() else value).numpy(force=True)
        except (RuntimeError, TypeError):  # sparse, nested and quantized tensors
            value = None
    if value is None or isinstance(value, (int, str, os.PathLike)):
        yield repr(value).encode()
    elif isinstance(value, (bytes, bytearray, memoryview)):
        yield bytes(value)
    elif isinstance(value, float) or hasattr(value, "__array_interface__"):
        array = numpy.asarray(value)
        yield repr(array.shape).encode()
        if array.dtype.kind in "fc":
            yield array.real.ravel()[:: array.size // _MAX_ELEMENTS | 1].astype(numpy.float64)
        elif array.dtype.kind != "O":
            yield array.tobytes()
    elif depth:
        if not isinstance(value, (list, tuple)):
            # The order of keys can differ between processes.
            fields = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
            value = [fields[key] for key in sorted(fields, key=str)]
        for each in value:
            yield from _leaves(each, depth - 1)
