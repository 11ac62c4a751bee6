"""Safetensors files of other programs, read piece by piece into sharded tensors."""

import math
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

import torch

from .layout import Box, CheckpointError, parse_foreign
from .reading import read_header, within
from .state import Tensor

__all__ = ["Source", "Stored", "equal", "fill", "full_box", "misfit", "read_files", "read_whole"]

_MAX_CHUNK_BYTES = 4 << 20
_CONVERTIBLE = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class Source(Protocol):
    """A tensor whose data are read on demand."""

    @property
    def dtype(self) -> torch.dtype: ...

    @property
    def shape(self) -> tuple[int, ...]: ...

    def read(self, box: Box, into: torch.Tensor) -> None:
        """Copies the part `box` into a tensor of that size, and converts its dtype."""


@dataclass(frozen=True)
class Stored:
    """A tensor in a file."""

    name: str
    file: str
    offset: int
    dtype: torch.dtype
    shape: tuple[int, ...]

    def read(self, box: Box, into: torch.Tensor) -> None:
        row_bytes = math.prod(self.shape[1:]) * self.dtype.itemsize
        # Not mapped: the data may be unaligned, and mapped pages would count towards the rank's memory.
        with open(self.file, "rb") as stream:
            for chunk in _chunks(box, row_bytes):
                rows = Box(chunk.offset[:1] + (0,) * (len(self.shape) - 1), chunk.size[:1] + self.shape[1:])
                content = torch.empty(rows.elements * self.dtype.itemsize, dtype=torch.uint8, device="cpu")
                stream.seek(self.offset + sum(rows.offset[:1]) * row_bytes)
                if stream.readinto(content.numpy().data) != len(content):
                    raise CheckpointError(f"cannot read {self.name}: {self.file} was truncated; copy it again")
                within(into, chunk, box).copy_(within(content.view(self.dtype).view(rows.size), chunk, rows))
                del content


def _chunks(box: Box, row_bytes: int) -> Iterator[Box]:
    """Splits a box along its first dimension, to bound the read buffer."""
    if not box.size:
        yield box
    elif box.elements:
        step, end = max(1, _MAX_CHUNK_BYTES // row_bytes), box.offset[0] + box.size[0]
        for first in range(box.offset[0], end, step):
            yield Box((first, *box.offset[1:]), (min(step, end - first), *box.size[1:]))


def full_box(shape: tuple[int, ...]) -> Box:
    return Box((0,) * len(shape), shape)


def read_whole(source: Source, box: Box | None = None) -> torch.Tensor:
    """Returns a source, or its part `box`, as a new tensor."""
    box = box or full_box(source.shape)
    tensor = torch.empty(box.size, dtype=source.dtype, device="cpu")
    source.read(box, tensor)
    return tensor


def equal(one: Source, other: Source) -> bool:
    """Whether two sources have the same values."""
    chunks = _chunks(full_box(one.shape), math.prod(one.shape[1:]) * one.dtype.itemsize)
    return one.shape == other.shape and all(torch.equal(read_whole(one, at), read_whole(other, at)) for at in chunks)


def read_files(paths: Iterable[str]) -> dict[str, Stored]:
    """Returns the tensors of several files by name, after checking that each file is complete."""
    found: dict[str, Stored] = {}
    for path in dict.fromkeys(paths):
        if not os.path.isfile(path):
            raise CheckpointError(f"cannot load {path}: the file is missing; copy or download it again")
        try:
            index = parse_foreign(path, *read_header(path))
        except CheckpointError as error:
            raise CheckpointError(
                f"cannot load {path}: it is truncated or not a valid safetensors file; copy or download it again"
            ) from error
        for name, saved in index.tensors.items():
            if name in found:
                raise CheckpointError(f"cannot load {name}: both {found[name].file} and {path} have it; remove one")
            found[name] = Stored(name, path, saved.places[0].offset, getattr(torch, saved.dtype), saved.shape)
    return found


def misfit(name: str, source: Source, dtype: torch.dtype, shape: tuple[int, ...]) -> str | None:
    """Describes why `source` cannot fill a tensor, or returns None if it can."""
    if source.shape == shape and (source.dtype == dtype or (source.dtype in _CONVERTIBLE and dtype in _CONVERTIBLE)):
        return None
    stored, wanted = f"{source.dtype}{list(source.shape)}", f"{dtype}{list(shape)}"
    return f"{name} is {stored.removeprefix('torch.')} in the files but {wanted.removeprefix('torch.')} in the model"


@torch.no_grad()
def fill(tensors: Mapping[str, Tensor], sources: Mapping[str, Source], atomic: bool) -> None:
    """Reads this rank's parts of each tensor that has a source.

    atomic  whether to read everything before changing anything, which needs a second copy of the parts
    """
    staged, done = [], set()
    for name, tensor in tensors.items():
        for box, local in zip(tensor.held.boxes, tensor.local, strict=True):
            # A tied tensor appears under several names.
            key = local.device, local.data_ptr(), box
            if name in sources and key not in done:
                done.add(key)
                target = torch.empty_like(local, device="cpu") if atomic else local
                sources[name].read(box, target)
                if atomic:
                    staged.append((local, target))
    for local, target in staged:
        local.copy_(target)
