"""State that differs between ranks although it has one name: its detection at a save, and its selection at a load.

Each rank stores such an item under `$rank.RANK.NAME`. The first rank also stores it under `NAME`, unless it is a tensor
that no other rank's copy can replace.
"""

import re
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import torch

from .checksums import checksum, rows_of
from .layout import Box, CheckpointError, Index, Path, is_under, name_of
from .memory import Memory
from .ranks import Ranks
from .replicas import RankContent
from .state import State

__all__ = ["Comparison", "RankView", "is_incidental", "is_similar"]

_PREFIX = "$rank"
_FULL_COMPARISON_BYTES = 4 << 20
_MAX_TURNS = 64
"""Beyond the size above, an in-memory checkpoint compares a part of the weights and optimizer state in each turn."""
_ABSENT = -(1 << 62)
_RANDOM = re.compile(r"(^|[._])(rngs?|random)([._]?states?)?($|\.)|(^|[._])rng_", re.IGNORECASE)
_BATCH_NORM = (".running_mean", ".running_var", ".num_batches_tracked")

_Item = TypeVar("_Item")
_Key = tuple[str, Box | None]
"""A part of a tensor, or a value."""
_Encoded = Mapping[str, tuple[Path, Any]]


def is_incidental(name: str, tensor: torch.Tensor, stable: bool = False) -> bool:
    """Whether a tensor is a statistic or a generator's state, so that training can continue with another rank's."""
    if tensor.is_floating_point():
        return (not stable and tensor.numel() == 1) or name.endswith(_BATCH_NORM)
    return name.endswith(_BATCH_NORM) or bool(_RANDOM.search(name))


def is_similar(name: str, first: Any, other: Any) -> bool:
    """Whether two encoded values differ only in measurements, in generator states, or in what only the first has."""
    if first == other or other in (None, "", [], {}) or _RANDOM.search(name) or (_is_float(first) and _is_float(other)):
        return True
    if isinstance(first, dict) and isinstance(other, dict):
        return first.keys() == other.keys() and all(is_similar(key, first[key], other[key]) for key in first)
    if isinstance(first, list) and isinstance(other, list) and len(first) == len(other):
        return all(is_similar("", *pair) for pair in zip(first, other, strict=True))
    return False


def _is_float(value: Any) -> bool:
    if isinstance(value, dict) and "$array" in value:
        dtype, shape, _ = value["$array"]
        return "f" in dtype and not shape
    return isinstance(value, float) or (isinstance(value, dict) and "$float" in value)


class Comparison:
    """The comparison of what several ranks hold under one name. Items that differ once are stored per rank."""

    def __init__(self, any_rank: Sequence[str]) -> None:
        self.any_rank = any_rank
        self._per_rank: dict[str, int | None] = {}
        """For each name: the rank that also stores its copy under the plain name, if any."""
        self._groups: list[list[tuple[_Key, int]]] = []
        """For each set of ranks with common items: those items and their box numbers, if this rank is in the set."""
        self._turns = 1
        self._memory = Memory()

    def numbers(self, state: State | None, encoded: _Encoded, turn: int | None = None) -> list[int]:
        """This rank's checksums, whose maxima over all ranks go to `differs`. A `turn` samples large weights."""
        numbers = []
        for group in self._groups:
            if state is not None and group:
                total = checksum((self._item(state, encoded, *item, turn) for item in group), self._memory)
                numbers += [total, -total]
            else:
                numbers += [_ABSENT, _ABSENT]
        return numbers

    @staticmethod
    def differs(largest: Sequence[int]) -> bool:
        return any(highest != -lowest for highest, lowest in zip(largest[::2], largest[1::2], strict=True))

    def _item(self, state: State, encoded: _Encoded, key: _Key, number: int, turn: int | None = None) -> Any:
        name, box = key
        if box is None:
            return encoded[name][1]
        tensor = state.tensors[name]
        local = tensor.local[number]
        return rows_of(local, turn, self._turns) if turn is not None and tensor.stable else local

    def plan(self, ranks: Ranks, contents: list[RankContent], state: State, encoded: _Encoded) -> list[RankContent]:
        """Compares everything. Returns the ranks' contents under the names that they are stored with."""
        self._group(ranks.rank, contents)
        with ranks.together():
            numbers = self.numbers(state, encoded)
        if self.differs(ranks.agree(None, *numbers)):
            self._separate(ranks, state, encoded)
            self._group(ranks.rank, contents)
        return [
            (self.stored(rank, tensors), frozenset(self.stored(rank, dict.fromkeys(values))))
            for rank, (tensors, values) in enumerate(contents)
        ]

    def _group(self, rank: int, contents: list[RankContent]) -> None:
        holders: dict[_Key, list[int]] = {}
        for at, (tensors, values) in enumerate(contents):
            parts = [(name, box) for name, held in tensors.items() for box in held.boxes]
            for key in (*parts, *((name, None) for name in sorted(values))):
                holders.setdefault(key, []).append(at)
        groups: dict[tuple[int, ...], list[tuple[_Key, int]]] = {}
        size = 0
        for (name, box), them in holders.items():
            if len(them) > 1 and name not in self._per_rank and not is_under(name, self.any_rank):
                group = groups.setdefault(tuple(them), [])
                size += 4 * box.elements if box else 0
                if rank in them:
                    group.append(((name, box), contents[rank][0][name].boxes.index(box) if box else 0))
        self._groups = list(groups.values())
        self._turns = min(max(-(-size // _FULL_COMPARISON_BYTES), 1), _MAX_TURNS)

    def _separate(self, ranks: Ranks, state: State, encoded: _Encoded) -> None:
        """Finds the items that differ. Raises if they are replicas that training relies on."""
        items = [item for group in self._groups for item in group]
        sums = {key: checksum([self._item(state, encoded, key, number)], self._memory) for key, number in items}
        replicas = {name for name, tensor in state.tensors.items() if tensor.replica}
        own = {
            name
            for name, tensor in state.tensors.items()
            if not (tensor.statistic or is_incidental(name, tensor.local[0], tensor.stable))
        }
        first: dict[_Key, tuple[int, int]] = {}
        found: dict[str, int | None] = {}
        for rank, theirs in enumerate(reports := ranks.gather((sums, replicas, own))):
            for key, total in theirs[0].items():
                (other, expected), name = first.setdefault(key, (rank, total)), key[0]
                if total == expected:
                    continue
                if name in theirs[1] or name in reports[other][1]:
                    raise CheckpointError(
                        f"cannot save: {name} differs between ranks {other} and {rank}, but DDP or its DTensor "
                        "placement makes it a replica. Apply the same initialization and updates on all ranks. If any "
                        f"rank's copy will do, use `Checkpoints(directory, any_rank=[{name.partition('.')[0]!r}])`"
                    )
                found[name] = None if name in reports[other][2] else other
        self._per_rank.update(found)

    def stored(
        self, rank: int, items: Mapping[str, _Item], move: Callable[[Path, _Item], _Item] = lambda _, item: item
    ) -> dict[str, _Item]:
        """A rank's items by the names that they are stored with. `move` puts a prefix before an item's path."""
        stored = dict(items)
        for name, fallback in self._per_rank.items():
            if name in items:
                stored[name_of((_PREFIX, rank, name))] = move((_PREFIX, rank), items[name])
                if fallback != rank:
                    del stored[name]
        return stored


@dataclass
class RankView:
    """A checkpoint as one rank loads it."""

    index: Index
    saved_ranks: int
    differing: dict[Path, bool] = field(default_factory=dict)
    """The items that differ between ranks, each with whether another rank's copy is acceptable."""
    borrowed: set[Path] = field(default_factory=set)
    """Those of them for which this rank has no copy of its own."""

    @classmethod
    def of(cls, index: Index, rank: int, ranks: int) -> "RankView":
        view = cls(replace(index, tensors={}, values={}), index.ranks)
        copies: dict[tuple[Path, bool], dict[Any, Any]] = {}
        for name, saved in index.tensors.items():
            if saved.path[0] == _PREFIX:
                copies.setdefault((saved.path[2:], False), {})[saved.path[1]] = replace(saved, path=saved.path[2:])
            else:
                view.index.tensors[name] = saved
        for name, (path, value) in index.values.items():
            if path[0] == _PREFIX:
                copies.setdefault((path[2:], True), {})[path[1]] = path[2:], value
            else:
                view.index.values[name] = path, value
        for (path, is_value), each in copies.items():
            name, first = name_of(path), each[min(each)]
            own = rank in each and ranks == index.ranks
            chosen = each.get(rank, first) if own or _RANDOM.search(name) else first
            if is_value:
                view.index.values[name] = chosen
                equal = all(other == first for other in each.values())
                acceptable = all(is_similar(name, first[1], value) for _, value in each.values())
            else:
                view.index.tensors[name] = chosen
                equal = len({tuple(place.crc32c for place in other.places) for other in each.values()}) == 1
                acceptable = name in index.tensors
            if not equal:
                view.differing[path] = acceptable
                view.borrowed.update([] if own else [path])
        return view

    def check(
        self, where: str, wanted: Container[str], replicas: Container[str] = (), any_rank: Sequence[str] = ()
    ) -> list[str]:
        """Raises if this rank cannot restore one of the names `wanted`. Returns those that it takes from another.

        replicas  the names that must be equal on all ranks after the load
        """
        taken = []
        for path, acceptable in self.differing.items():
            name = name_of(path)
            if path not in self.borrowed and name not in replicas:
                continue
            if not any(name_of(path[: end + 1]) in wanted for end in range(len(path))):
                continue
            if not (acceptable or is_under(name, any_rank)):
                raise CheckpointError(
                    f"cannot load {where}: {name} differs between the {self.saved_ranks} ranks that saved it, so it "
                    "needs the same ranks and plan. Resume with those, and save sharded tensors as DTensors. If any "
                    f"rank's copy will do, use `Checkpoints(directory, any_rank=[{name!r}])`"
                )
            taken.append(name)
        return taken
