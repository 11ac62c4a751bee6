"""The placement of in-memory replicas, and the choice of the latest complete snapshot. Pure functions."""

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from .layout import ITEM_BYTES, Held, Part, overlap

__all__ = [
    "RankContent",
    "Replica",
    "Snapshot",
    "first_owners",
    "latest_complete",
    "place_replicas",
    "relocate",
    "size_of",
]

RankContent = tuple[Mapping[str, Held], Collection[str]]
"""A rank's part of the state: its tensors and the names of its values."""


@dataclass(frozen=True)
class Replica:
    """The rank that stores the second replica of a file."""

    rank: int
    local: bool
    """It has the same data itself. Otherwise the file is sent to it."""


def first_owners(holds: Sequence[RankContent]) -> list[set[str]]:
    """The values that each rank writes. The lowest rank writes a value that several have."""
    seen: set[str] = set()
    writes = []
    for _, values in holds:
        writes.append({name for name in values if name not in seen})
        seen.update(writes[-1])
    return writes


def place_replicas(
    holds: Sequence[RankContent], shares: Sequence[Sequence[Part]], nodes: Sequence[Hashable]
) -> list[Replica | None]:
    """For each rank's file, a replica on another node if there is one. Replicas are spread evenly over the ranks."""
    values = first_owners(holds)
    # Ranks with equal content need to be checked only once.
    kinds: dict[Hashable, int] = {}
    kind = [
        kinds.setdefault((frozenset(tensors.items()), frozenset(names)), rank)
        for rank, (tensors, names) in enumerate(holds)
    ]
    load = [0] * len(holds)
    replicas: list[Replica | None] = []
    for rank, parts in enumerate(shares):
        # Start at the next rank, so that neighbours choose different ranks.
        others = [(rank + step) % len(holds) for step in range(1, len(holds))]
        others = [other for other in others if nodes[other] != nodes[rank]]
        matching = {one for one in kinds.values() if _holds_all(holds[one], parts, values[rank])}
        same = [other for other in others if kind[other] in matching]
        if not others:
            replicas.append(None)
            continue
        replica = min(same or others, key=lambda other: load[other])
        load[replica] += 1
        replicas.append(Replica(replica, bool(same)))
    return replicas


def _holds_all(holds: RankContent, parts: Iterable[Part], values: Iterable[str]) -> bool:
    tensors, names = holds
    return all(relocate(part, tensors) is not None for part in parts) and all(name in names for name in values)


def size_of(parts: Iterable[Part], tensors: Mapping[str, Held]) -> int:
    """The total size of `parts` in bytes."""
    return sum(part.box.elements * ITEM_BYTES[tensors[part.name].dtype] for part in parts)


def relocate(part: Part, tensors: Mapping[str, Held]) -> Part | None:
    """The same part within another rank's tensors, if that rank has it."""
    held = tensors.get(part.name)
    for number, box in enumerate(held.boxes if held else ()):
        if part.box == box or overlap(part.box, box) == part.box:
            return Part(part.name, number, part.box)
    return None


@dataclass(frozen=True, order=True)
class Snapshot:
    """A snapshot of the whole state, with one file for each rank that took it. Later snapshots compare greater."""

    run: int
    step: int
    ranks: int
    slot: int


def latest_complete(seen: Sequence[Iterable[tuple[Snapshot, int]]]) -> tuple[Snapshot, list[list[int]]] | None:
    """The latest snapshot with all its files, and the ranks that see each file.

    `seen` has, for each rank, the snapshot and number of every file that it sees.
    """
    found: dict[Snapshot, dict[int, list[int]]] = {}
    for rank, files in enumerate(seen):
        for copy, number in files:
            found.setdefault(copy, {}).setdefault(number, []).append(rank)
    complete = [copy for copy, files in found.items() if len(files) == copy.ranks]
    if not complete:
        return None
    copy = max(complete)
    return copy, [found[copy][number] for number in range(copy.ranks)]
