"""The reading of a checkpoint into tensors that may be sharded differently from the saved ones."""

import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import accumulate
from typing import Any

import torch

from . import native
from .layout import (
    ITEM_BYTES,
    Box,
    Index,
    Place,
    contiguous,
    damaged,
    file_name,
    merge,
    overlap,
    parse,
)
from .memory import Memory, copy
from .state import State, Tensor, Value
from .values import decode

__all__ = ["Loaded", "files_for", "listed", "mismatches", "read_header", "read_index", "read_places", "within"]

_MAX_HEADER_BYTES = 1 << 30
_MAX_HEADERS_IN_FLIGHT = 32
_MAX_GROUP_BYTES = 64 << 20
"""The size of the parts that are read together into temporary memory."""
_MAX_READS_PER_NODE = 2
"""How often the ranks of a node may read the same bytes from storage, instead of once through the page cache."""
_MAX_LISTED = 5
"""The number of mismatches that an error lists."""


def read_header(file: str) -> tuple[bytes, int]:
    """The header and the size of a safetensors file."""
    try:
        with open(file, "rb") as stream:
            size = os.fstat(stream.fileno()).st_size
            length = int.from_bytes(stream.read(8), "little")
            if size < 8 or not 2 <= length <= min(size - 8, _MAX_HEADER_BYTES):
                raise damaged(file, f"it has {size} bytes and no valid header")
            return stream.read(length), size
    except FileNotFoundError:
        raise damaged(file, "it is missing") from None


def _read_file(folder: str, rank: int) -> Index:
    file = os.path.join(folder, file_name(rank))
    text, size = read_header(file)
    return parse(file, text, size, native.crc32c)


def read_index(folder: str) -> Index:
    """The index of the checkpoint in `folder`."""
    first = _read_file(folder, 0)
    read, ranks = partial(_read_file, folder), range(1, first.ranks)
    with ThreadPoolExecutor(_MAX_HEADERS_IN_FLIGHT) as pool:
        try:
            others = pool.map(read, ranks)
        except RuntimeError:
            # A thread could not start, for example because of `ulimit -u`.
            others = map(read, ranks)
        files = [first, *others]
    try:
        return merge(files)
    except ValueError as error:
        raise damaged(folder, str(error)) from None


def mismatches(state: State, index: Index, where: str) -> str | None:
    """A description of the parts of `state` that the checkpoint cannot fill, or None."""
    faults = []
    for name, tensor in state.tensors.items():
        saved = index.tensors.get(name)
        if saved is None:
            faults.append(f"it has no {name}")
        elif (saved.dtype, saved.shape) != (tensor.held.dtype, tensor.held.shape):
            faults.append(
                f"{name} is {saved.dtype}{list(saved.shape)} in the checkpoint "
                f"but {tensor.held.dtype}{list(tensor.held.shape)} in the state"
            )
    faults += [
        f"it has no {name}"
        for name, value in state.values.items()
        if value.absent is None and name not in index.values and index.value(name) is None
    ]
    return listed(f"{where} does not match the model", faults)


def listed(what: str, faults: list[str]) -> str | None:
    if not faults:
        return None
    more = f", and {len(faults) - _MAX_LISTED} more" if len(faults) > _MAX_LISTED else ""
    return f"{what}: {'; '.join(faults[:_MAX_LISTED])}{more}"


class Loaded:
    """The data that a state needs from a checkpoint, read and verified. The state is not changed yet."""

    def __init__(self, state: State, index: Index, memory: Memory) -> None:
        self._after = state.after
        self._objects: list[tuple[Value, Any]] = []
        self._given: list[Value] = []
        self._values: list[tuple[Callable[[Any], None], Any]] = []
        for name, value in state.values.items():
            saved = index.value(name)
            if saved is None and value.absent is not None:
                self._values.append((value.absent, None))
            elif value.validates:
                self._objects.append((value, decode(saved)))
            else:
                self._values.append((value.put, decode(saved)))
        self._pairs = _fetch_tensors(state, index, memory)

    def load_objects(self) -> None:
        """Loads the saved state into objects, which may reject it with an exception."""
        for value, saved in self._objects:
            value.put(saved)
            self._given.append(value)

    def restore_objects(self) -> None:
        """Restores the previous state of those objects."""
        for value in self._given:
            value.put(value.value)

    def install(self) -> None:
        """Loads the tensors and the remaining values."""
        with torch.no_grad():
            copy(self._pairs)
        for put, value in self._values:
            put(value)
        for finish in self._after:
            finish()


def files_for(state: State, index: Index) -> set[str]:
    """The files that contain parts of this rank's tensors."""
    return {
        place.file
        for name, tensor in state.tensors.items()
        for place in index.tensors[name].places
        if any(overlap(place.box, box) is not None for box in tensor.held.boxes)
    }


def _fetch_tensors(state: State, index: Index, memory: Memory) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Pairs of a staged tensor and its destination."""
    targets = []
    size = 0
    for name, tensor in state.tensors.items():
        for box, local in zip(tensor.held.boxes, tensor.local, strict=True):
            length = box.elements * ITEM_BYTES[tensor.held.dtype]
            targets.append((name, tensor, box, local, size, length))
            size += -(-length // 64) * 64
    buffer = memory.reserve(size)

    pairs = []
    # The parts that can be read directly into the staging buffer.
    direct: list[tuple[str, Place, torch.Tensor]] = []
    indirect: list[tuple[str, Place, Box, torch.Tensor]] = []
    for name, tensor, box, local, at, length in targets:
        staged = buffer[at : at + length]
        shaped = _shaped(staged, tensor, box)
        pairs.append((shaped, local))
        for place in index.tensors[name].places:
            common = overlap(place.box, box)
            if common is None:
                continue
            start = contiguous(place.box, box) if common == place.box else None
            if start is None:
                indirect.append((name, place, common, within(shaped, common, box)))
            else:
                start *= ITEM_BYTES[tensor.held.dtype]
                direct.append((name, place, staged[start : start + place.bytes]))
    cached = _is_shared(index, [part[1] for part in direct] + [part[1] for part in indirect])
    _read(direct, cached)
    contents = read_places(index, [(name, place) for name, place, _, _ in indirect], cached)
    for (_, place, common, target), content in zip(indirect, contents, strict=True):
        target.copy_(within(content, common, place.box))
    return pairs


def _is_shared(index: Index, places: Iterable[Place]) -> bool:
    """Whether the ranks of this node read mostly the same bytes, as under DDP, if each reads as much as `places`."""
    node_bytes = int(os.environ.get("LOCAL_WORLD_SIZE", "1")) * sum(place.bytes for place in places)
    sizes = (math.prod(saved.shape) * ITEM_BYTES[saved.dtype] for saved in index.tensors.values())
    return all(_MAX_READS_PER_NODE * total < node_bytes for total in accumulate(sizes))


def read_places(
    index: Index, places: Sequence[tuple[str, Place]], cached: bool | None = None
) -> Iterator[torch.Tensor]:
    """Stored parts of the named tensors, in order. `cached` says whether to use the page cache."""
    if cached is None:
        cached = _is_shared(index, (place for _, place in places))
    for group in _groups(places):
        pieces = [(name, place, torch.empty(place.bytes, dtype=torch.uint8, device="cpu")) for name, place in group]
        _read(pieces, cached)
        for name, place, content in pieces:
            yield content.view(getattr(torch, index.tensors[name].dtype)).view(place.box.size)


def _groups(places: Sequence[tuple[str, Place]]) -> Iterator[Sequence[tuple[str, Place]]]:
    start = size = 0
    for end, (_, place) in enumerate(places):
        if size and size + place.bytes > _MAX_GROUP_BYTES:
            yield places[start:end]
            start, size = end, 0
        size += place.bytes
    yield places[start:]


def _shaped(content: torch.Tensor, tensor: Tensor, box: Box) -> torch.Tensor:
    return content.view(getattr(torch, tensor.held.dtype)).view(box.size)


def within(tensor: torch.Tensor, part: Box, whole: Box) -> torch.Tensor:
    """The view of `part` in a tensor that holds `whole`."""
    if part == whole:
        return tensor
    for along, (at, start, length) in enumerate(zip(part.offset, whole.offset, part.size, strict=True)):
        tensor = tensor.narrow(along, at - start, length)
    return tensor


def _read(pieces: list[tuple[str, Place, torch.Tensor]], cached: bool) -> None:
    rows = [(place.file, place.offset, to.data_ptr(), place.bytes, place.crc32c) for _, place, to in pieces]
    wrong = native.read(rows, cached)
    if wrong is not None:
        name, place, _ = pieces[wrong]
        raise damaged(place.file, f"checksum mismatch in {name}")
