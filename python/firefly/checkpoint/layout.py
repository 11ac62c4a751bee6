"""The assignment of tensor parts to ranks, and the layout of checkpoint files (docs/formats.md). Pure functions.

Every file is a safetensors file with one rank's share. Its metadata holds all other information.
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

__all__ = [
    "ALIGNMENT",
    "VERSION",
    "Box",
    "CheckpointError",
    "Content",
    "Header",
    "Held",
    "Index",
    "Part",
    "Path",
    "Place",
    "Saved",
    "Stored",
    "check_shapes",
    "contiguous",
    "damaged",
    "file_name",
    "is_under",
    "merge",
    "name_of",
    "overlap",
    "parse",
    "parse_foreign",
    "share",
]


class CheckpointError(ValueError):
    """A checkpoint could not be saved or loaded. Earlier checkpoints and the state are unchanged."""


VERSION = 1
ALIGNMENT = 4096
"""The alignment of a file's data, which direct I/O needs."""
_MIN_SPLIT_BYTES = 1 << 20
"""Replicas split tensors of at least this size. Smaller ones go to the rank with the least to write."""

Path = tuple[str | int, ...]
"""The location of a value in the state: dict keys and list indices."""

ITEM_BYTES = {
    **dict.fromkeys(("bool", "uint8", "int8"), 1),
    **dict.fromkeys(("float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz", "float8_e8m0fnu"), 1),
    **dict.fromkeys(("float16", "bfloat16", "int16", "uint16"), 2),
    **dict.fromkeys(("float32", "int32", "uint32"), 4),
    **dict.fromkeys(("float64", "int64", "uint64", "complex64"), 8),
    "complex128": 16,
}
"""torch's types that a checkpoint can hold."""

SAFETENSORS = {
    "BOOL": "bool",
    "U8": "uint8",
    "I8": "int8",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "F8_E8M0": "float8_e8m0fnu",
    "F16": "float16",
    "BF16": "bfloat16",
    "I16": "int16",
    "U16": "uint16",
    "F32": "float32",
    "I32": "int32",
    "U32": "uint32",
    "F64": "float64",
    "I64": "int64",
    "U64": "uint64",
    "C64": "complex64",
}
_CODES = {ours: code for code, ours in SAFETENSORS.items()}


_START = b'{"__metadata__":{"check":"'
"""The start of each header. The 8 digits of the header's checksum follow."""


def file_name(rank: int) -> str:
    """The name of a rank's file in a checkpoint."""
    return f"{rank}.safetensors"


def name_of(path: Path) -> str:
    """The flat name of a path, as in torch.distributed.checkpoint."""
    return ".".join(map(str, path))


def is_under(name: str, prefixes: Iterable[str]) -> bool:
    """Whether `name` is one of `prefixes`, or names something within one."""
    return any(f"{name}.".startswith(f"{prefix}.") for prefix in prefixes)


@dataclass(frozen=True, order=True)
class Box:
    """A rectangular part of a tensor."""

    offset: tuple[int, ...]
    size: tuple[int, ...]

    @property
    def elements(self) -> int:
        return math.prod(self.size)


def overlap(one: Box, other: Box) -> Box | None:
    """The intersection of two boxes."""
    offset = tuple(map(max, one.offset, other.offset))
    ends = [min(a + n, b + m) for a, n, b, m in zip(one.offset, one.size, other.offset, other.size, strict=True)]
    size = tuple(end - start for start, end in zip(offset, ends, strict=True))
    return None if any(length <= 0 for length in size) else Box(offset, size)


def contiguous(part: Box, whole: Box) -> int | None:
    """The row-major offset of `part` within `whole`, or None if it is not contiguous there."""
    varies = False
    place = 0
    for at, length, start, extent in zip(part.offset, part.size, whole.offset, whole.size, strict=True):
        if varies and length != extent:
            return None
        varies = varies or length != 1
        place = place * extent + at - start
    return place


@dataclass(frozen=True)
class Held:
    """A rank's parts of a tensor."""

    dtype: str
    shape: tuple[int, ...]
    boxes: tuple[Box, ...]


@dataclass(frozen=True)
class Part:
    """A part that a rank writes. `box` is within that rank's box number `held`."""

    name: str
    held: int
    box: Box


def check_shapes(ranks: Sequence[Mapping[str, Held]]) -> dict[str, tuple[int, Held]]:
    """Raises unless each tensor has one type and shape. Returns its first rank and what that holds of it."""
    first: dict[str, tuple[int, Held]] = {}
    for rank, holds in enumerate(ranks):
        for name, held in holds.items():
            other, known = first.setdefault(name, (rank, held))
            if (held.dtype, held.shape) != (known.dtype, known.shape):
                raise ValueError(
                    f"{name} is {_kind(held.dtype, held.shape)} on rank {rank} and {_kind(known.dtype, known.shape)} "
                    f"on rank {other}"
                )
    return first


def share(ranks: Sequence[Mapping[str, Held]], unequal: Sequence[str] = ()) -> list[list[Part]]:
    """The parts that each rank writes. Everything is written once, and the load is balanced.

    Only the first owner writes the tensors under the names `unequal`, whose replicas may differ.
    """
    first = check_shapes(ranks)
    covered: dict[str, int] = {}
    owners: dict[tuple[str, Box], list[tuple[int, int]]] = {}
    for rank, holds in enumerate(ranks):
        for name, held in holds.items():
            for number, box in enumerate(held.boxes):
                owned = owners.setdefault((name, box), [])
                if not owned:
                    covered[name] = covered.get(name, 0) + box.elements
                if not owned or not (unequal and is_under(name, unequal)):
                    owned.append((rank, number))
    for name, (_, held) in first.items():
        if covered.get(name, 0) != math.prod(held.shape):
            raise ValueError(
                f"{name} has {math.prod(held.shape)} elements, but the ranks hold {covered.get(name, 0)}: "
                "it is sharded on some ranks and not on others, or a rank is missing"
            )

    shares: list[list[Part]] = [[] for _ in ranks]
    load = [0] * len(ranks)
    whole = []
    for (name, box), owned in owners.items():
        width = ITEM_BYTES[first[name][1].dtype]
        if len(owned) == 1 or box.elements * width < _MIN_SPLIT_BYTES:
            whole.append((box.elements * width, name, box, owned))
            continue
        for (rank, number), piece in zip(owned, _split(box, len(owned)), strict=True):
            if piece.elements:
                shares[rank].append(Part(name, number, piece))
                load[rank] += piece.elements * width
    # Parts with a single owner first, then by falling size.
    for size, name, box, owned in sorted(whole, key=lambda each: (len(each[3]) > 1, -each[0], each[1], each[2])):
        rank, number = min(owned, key=lambda owner: (load[owner[0]], owner[0]))
        shares[rank].append(Part(name, number, box))
        load[rank] += size
    return shares


def _split(box: Box, count: int) -> Iterable[Box]:
    """`count` parts of similar size. Each is contiguous if the box is."""
    along = next((at for at, length in enumerate(box.size) if length > 1), 0)
    for number in range(count):
        start, end = (box.size[along] * n // count for n in (number, number + 1))
        offset, size = list(box.offset), list(box.size)
        offset[along] += start
        size[along] = end - start
        yield Box(tuple(offset), tuple(size))


def _kind(dtype: str, shape: Iterable[int]) -> str:
    return f"{dtype}{list(shape)}"


# ---- a file ----


@dataclass(frozen=True)
class Stored:
    """A part of a tensor that goes into a file."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    """The shape of the whole tensor."""
    box: Box


@dataclass(frozen=True)
class Header:
    """The beginning of a file that is about to be written."""

    text: bytes
    """The checksums are still zeros."""
    check_at: int
    checksums_at: int


class Content:
    """The tensor parts in a file. They stay the same from save to save."""

    def __init__(self, parts: Iterable[Stored]) -> None:
        """`parts` must be sorted by falling element size, so that each is aligned."""
        entries: dict[str, Any] = {}
        tensors: dict[str, Any] = {}
        self.places: list[tuple[int, int]] = []
        """The offset in the data and the size of each part."""
        self.bytes = 0
        for part in parts:
            name = name_of(part.path)
            if name in entries or name == "__metadata__":  # a tensor's second part, or the reserved name
                name = f"{name}#{len(entries)}"
            size = part.box.elements * ITEM_BYTES[part.dtype]
            code = _CODES.get(part.dtype)
            entries[name] = {
                "dtype": code or "U8",
                "shape": part.box.size if code else [size],
                "data_offsets": [self.bytes, self.bytes + size],
            }
            tensors[name] = [part.path, part.dtype, part.shape, part.box.offset, part.box.size]
            self.places.append((self.bytes, size))
            self.bytes += size
        self._tensors = json.dumps(json.dumps(tensors, separators=(",", ":")))
        self._entries = json.dumps(entries, separators=(",", ":"))[1:]

    def header(self, place: Mapping[str, int], values: Sequence[tuple[Path, Any]]) -> Header:
        """`place` is step, run, rank and ranks; `values` are encoded."""
        metadata = {
            "check": "0" * 8,
            "crc32c": "0" * 8 * len(self.places),
            "firefly": json.dumps({"version": VERSION, **place}),
            "values": json.dumps(values, separators=(",", ":")),
        }
        text = '{"__metadata__":' + json.dumps(metadata, separators=(",", ":"))[:-1]
        text += f',"tensors":{self._tensors}}}' + ("," if self.places else "") + self._entries
        padded = -(-(8 + len(text)) // ALIGNMENT) * ALIGNMENT
        check_at = 8 + len(_START)
        whole = (padded - 8).to_bytes(8, "little") + text.encode().ljust(padded - 8)
        return Header(whole, check_at, check_at + 8 + len('","crc32c":"'))


@dataclass(frozen=True)
class Place:
    """The location of a stored part of a tensor."""

    file: str
    offset: int
    bytes: int
    crc32c: int | None
    """None if the file has no checksums."""
    box: Box


@dataclass
class Saved:
    """A tensor as it was saved."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    places: list[Place] = field(default_factory=list)


@dataclass
class Index:
    """The contents of a checkpoint or of one of its files."""

    step: int
    run: int
    rank: int
    ranks: int
    tensors: dict[str, Saved]
    values: dict[str, tuple[Path, Any]]
    """Still encoded."""

    def value(self, name: str) -> Any:
        """The encoded value with that name, or None. Items that were saved separately are reassembled."""
        exact = self.values.get(name)
        if exact is not None:
            return exact[1]
        whole: dict[str, Any] = {}
        for (*keys, last), value in self._items.get(name, ()):
            inner = whole
            for key in keys:
                inner = inner.setdefault(str(key), {})
            inner[str(last)] = value
        return whole or None

    @cached_property
    def _items(self) -> dict[str, list[tuple[Path, Any]]]:
        """By name prefix: the values and the rest of their paths."""
        items: dict[str, list[tuple[Path, Any]]] = {}
        for path, value in self.values.values():
            for at, key in enumerate(path):
                # Programs differ in whether a path has one dotted key or several keys.
                words = str(key).split(".")
                for word in range(0 if at else 1, len(words)):
                    start = name_of((*path[:at], *words[:word]))
                    items.setdefault(start, []).append(((".".join(words[word:]), *path[at + 1 :]), value))
        return items

    def under(self, name: str) -> tuple[dict[str, Saved], dict[str, Any]]:
        """The tensors and values directly below `name`."""
        return self._children.get(name, ({}, {}))

    @cached_property
    def _children(self) -> dict[str, tuple[dict[str, Saved], dict[str, Any]]]:
        children: dict[str, tuple[dict[str, Saved], dict[str, Any]]] = {}
        for name, saved in self.tensors.items():
            start, _, last = name.rpartition(".")
            children.setdefault(start, ({}, {}))[0][last] = saved
        for name, (_, value) in self.values.items():
            start, _, last = name.rpartition(".")
            children.setdefault(start, ({}, {}))[1][last] = value
        return children


def damaged(path: str, why: str) -> CheckpointError:
    """The error for any corruption of a file or a checkpoint."""
    rank = path.rpartition("/")[2].removesuffix(".safetensors")
    writer = f"; rank {rank} wrote it" if rank.isdigit() else ""
    return CheckpointError(f"{path} is damaged ({why}{writer}): load an earlier checkpoint")


def parse(file: str, text: bytes, file_bytes: int, crc32c: Callable[[bytes], int]) -> Index:
    """The index of the file with this header."""
    end = len(_START) + 8
    if not text.startswith(_START):
        raise damaged(file, "it has no checkpoint header")
    unsealed = len(text).to_bytes(8, "little") + _START + b"0" * 8 + text[end:]
    if text[len(_START) : end] != b"%08x" % crc32c(unsealed):
        raise damaged(file, "the checksum of its header is wrong")
    try:
        return _parse(file, text, file_bytes)
    except CheckpointError:
        raise
    except (AttributeError, IndexError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise damaged(file, f"its header is invalid: {type(error).__name__}, {error}"[:300]) from None


def _parse(file: str, text: bytes, file_bytes: int) -> Index:
    entries = json.loads(text)
    metadata = entries.pop("__metadata__")
    place = json.loads(metadata["firefly"])
    if _count(place["version"]) > VERSION:
        raise CheckpointError(
            f"{file} was saved by a later release of firefly (format {place['version']}; this one reads up to "
            f"{VERSION}): resume with that release or a newer one"
        )
    step, run, rank, ranks = (_count(place[name]) for name in ("step", "run", "rank", "ranks"))
    if rank >= ranks:
        raise ValueError(f"rank {rank} of {ranks}")
    digits = metadata["crc32c"]
    described = json.loads(metadata["tensors"])
    if len(digits) != 8 * len(entries) or set(described) != set(entries):
        raise ValueError("the tensors and the checksums do not match")
    tensors: dict[str, Saved] = {}
    base = 8 + len(text)
    at = 0
    for number, (key, entry) in enumerate(entries.items()):
        path, dtype, shape, offset, size = described[key]
        box = Box(_counts(offset), _counts(size))
        start, end = _counts(entry["data_offsets"])
        if start != at or end - start != box.elements * ITEM_BYTES[dtype]:
            raise ValueError(f"the offsets of {key} do not match its size")
        at = end
        path = _path(path)
        saved = tensors.setdefault(name_of(path), Saved(path, dtype, _counts(shape)))
        if (saved.dtype, saved.shape) != (dtype, _counts(shape)) or not _fits(box, saved.shape):
            raise ValueError(f"{key} does not fit into its tensor")
        checksum = int(digits[8 * number : 8 * number + 8], 16)
        saved.places.append(Place(file, base + start, end - start, checksum, box))
    if base + at != file_bytes:
        raise damaged(file, f"it has {file_bytes} bytes instead of {base + at}")
    values = {name_of(_path(path)): (_path(path), value) for path, value in json.loads(metadata["values"])}
    return Index(step, run, rank, ranks, tensors, values)


def _count(number: Any) -> int:
    if type(number) is not int or not 0 <= number < 1 << 63:
        raise ValueError(f"{str(number)[:50]} is not a non-negative integer")
    return number


def _counts(numbers: Any) -> tuple[int, ...]:
    return tuple(_count(number) for number in numbers)


def _path(path: Any) -> Path:
    if not isinstance(path, list) or not all(type(key) in (str, int) for key in path):
        raise ValueError(f"{str(path)[:50]} is not a list of keys")
    return tuple(path)


def _fits(box: Box, shape: tuple[int, ...]) -> bool:
    return len(box.offset) == len(box.size) == len(shape) and all(
        at + length <= extent for at, length, extent in zip(box.offset, box.size, shape, strict=True)
    )


def parse_foreign(file: str, text: bytes, file_bytes: int) -> Index:
    """The index of another program's safetensors file. It has no checksums."""
    index = Index(0, 0, 0, 1, {}, {})
    try:
        for name, entry in json.loads(text).items():
            if name == "__metadata__":
                continue
            dtype, shape = SAFETENSORS[entry["dtype"]], _counts(entry["shape"])
            box = Box((0,) * len(shape), shape)
            start, end = _counts(entry["data_offsets"])
            if end - start != box.elements * ITEM_BYTES[dtype] or 8 + len(text) + end > file_bytes:
                raise ValueError(f"the offsets of {name} do not match its size or the file's")
            place = Place(file, 8 + len(text) + start, end - start, None, box)
            index.tensors[name] = Saved((name,), dtype, shape, [place])
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise CheckpointError(f"{file} is not a valid safetensors file: {type(error).__name__} {error}"[:300]) from None
    return index


def merge(files: Sequence[Index]) -> Index:
    """The index of a checkpoint, from those of its files. Raises ValueError if they are inconsistent."""
    first = files[0]
    whole = Index(first.step, first.run, 0, first.ranks, {}, {})
    for rank, index in enumerate(files):
        if (index.step, index.run, index.rank, index.ranks) != (first.step, first.run, rank, first.ranks):
            raise ValueError(
                f"the file of rank {rank} holds what rank {index.rank} of {index.ranks} saved at step {index.step} of "
                f"run {index.run}: it belongs to another checkpoint"
            )
        for name, saved in index.tensors.items():
            known = whole.tensors.setdefault(name, Saved(saved.path, saved.dtype, saved.shape))
            if (known.dtype, known.shape) != (saved.dtype, saved.shape):
                raise ValueError(f"the file of rank {rank} disagrees with earlier files on the type or shape of {name}")
            known.places.extend(saved.places)
        whole.values.update(index.values)
    for name, saved in whole.tensors.items():
        stored = sum(place.box.elements for place in saved.places)
        if stored != math.prod(saved.shape):
            raise ValueError(f"only {stored} of the {math.prod(saved.shape)} elements of {name} are stored")
    return whole
