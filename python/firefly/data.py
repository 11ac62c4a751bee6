"""Batches in an order that no stop and no number of ranks changes.

    from firefly.data import Batches

    batches = Batches(dataset, 512, num_workers=4)       # was: DataLoader(dataset, 64, sampler=..., num_workers=4)
    for epoch in range(batches.epoch, 10):
        for batch in batches:                            # this rank's part of each global batch
            train(batch)
            save({"model": ..., "data": batches.state_dict()})

docs/data.md is the manual. `data_order` has the order itself, `data_read` what runs in the loader's workers,
`data_records` packed samples.
"""

import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import Any
from zlib import crc32

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, default_collate

from .data_order import Order, batches_left, smallest_batch
from .data_read import MapReader, Reader, Request, ShardReader, StreamReader, too_small
from .data_records import Records, write_records
from .data_state import Known, State

__all__ = ["Batches", "Records", "write_records"]

# What a DataLoader could be told about the order, and who decides it here.
_DECIDED = {
    "sampler": "the order follows from `seed`",
    "batch_sampler": "the order follows from `seed`",
    "generator": "pass `seed` instead",
    "in_order": "batches always come in order",
}


class Batches:
    """The batches of a data set: iterate over it once for each epoch.

    A pass goes on where the last one stopped, also in another process that has loaded the state.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        *,
        seed: int = 0,
        shuffle: bool | None = None,
        drop_last: bool = False,
        rank: int | Sequence[int] | None = None,
        ranks: int | None = None,
        group: dist.ProcessGroup | None = None,
        collate_fn: Callable[[list], Any] | None = None,
        **loader: Any,
    ) -> None:
        """
        batch_size  samples in a batch, of all ranks together
        seed        of the order, and of the random numbers that samples are made with
        shuffle     by default whatever can be: samples that have an index, shards; a stream keeps its order
        drop_last   leave out of each epoch what does not fill a batch
        rank, ranks which part of each batch this process gets; by default its place in `group`. With a list of parts it
                    gets one after the other, each collated for itself
        group       the processes that share the batches; by default all of torch.distributed, or, where that is not
                    initialized, RANK and WORLD_SIZE
        collate_fn, loader   DataLoader's own: num_workers, pin_memory, persistent_workers, prefetch_factor, ...
        """
        for name in loader:
            if name in _DECIDED:
                raise TypeError(f"Batches takes no `{name}`: {_DECIDED[name]}")
        for name, number, least in (("batch_size", batch_size, 1), ("seed", seed, 0)):
            if not isinstance(number, int) or number < least:
                raise ValueError(f"{name} must be an integer of at least {least}, not {number!r}")
        if (rank is None) != (ranks is None):
            raise ValueError("pass both `rank` and `ranks`, or neither")
        self._place = None
        if rank is not None and ranks is not None:
            parts = (rank,) if isinstance(rank, int) else tuple(rank)
            for part in parts:
                if not 0 <= part < ranks:
                    raise ValueError(f"rank {part} of {ranks} does not exist")
            if not parts:
                raise ValueError("`rank` is an empty list, so this process would get no samples")
            self._place = (parts, ranks)
        self._group = group

        mapped = _has_indices(dataset)
        lengths = [len(dataset)] if mapped else _lengths(dataset)
        length = None if lengths is None else sum(lengths)
        if length is not None and length < batch_size:
            raise ValueError(too_small(batch_size, length))
        can_shuffle = mapped or len(lengths or ()) > 1
        if shuffle and not can_shuffle:
            raise ValueError(
                "cannot shuffle an iterable data set: shuffle=True needs `__getitem__` and `__len__`, or `shards`"
            )
        self._shuffle = can_shuffle if shuffle is None else shuffle
        # As a DataLoader has them.
        self.dataset, self.batch_size, self.drop_last = dataset, batch_size, drop_last
        self._length = length
        self._seed, self._epoch, self._position = seed, 0, 0
        self._weight = 1.0
        self._size = 0
        self._pass: object = None
        # Until its samples were looked at, a data set is taken for the one in the loaded state.
        self._known = Known(length, None if mapped or lengths is None else crc32(repr(lengths).encode()))
        self._looked = not mapped
        self._skips = mapped or all(hasattr(each, "skip") for each in getattr(dataset, "shards", [dataset]))

        settings = (batch_size, length, self._shuffle, drop_last, collate_fn or default_collate)
        reader: Reader
        if mapped:
            reader = MapReader(dataset, *settings)
        elif lengths is not None:
            reader = ShardReader(dataset, lengths, *settings)
        else:
            reader = StreamReader(dataset, *settings)
        self._requests = _Requests()
        # A loader without a generator draws from the trainer's.
        self._generator = torch.Generator()
        self._loader = DataLoader(
            reader, None, sampler=self._requests, collate_fn=_as_it_is, generator=self._generator, **loader
        )

    @property
    def epoch(self) -> int:
        """The epoch that is under way, from 0."""
        return self._epoch

    @property
    def position(self) -> int:
        """How many samples of the epoch the training loops of all ranks have been given."""
        return self._position

    @property
    def size(self) -> int:
        """How many samples all ranks together have in the last batch."""
        return self._size

    @property
    def weight(self) -> float:
        """What this rank's mean over the last batch counts in an average over ranks: 1 where all parts are equal."""
        return self._weight

    def __len__(self) -> int:
        """Batches in a whole epoch."""
        if self._length is None:
            raise TypeError("cannot count the batches: the data set has no length")
        return batches_left(0, self.batch_size, self._length, self.drop_last)

    def __iter__(self) -> Iterator[Any]:
        """The batches that are left of the epoch."""
        this = self._pass = object()
        parts, ranks = self._rank()
        number = None
        if self._length is not None:
            number = batches_left(self._position, self.batch_size, self._length, self.drop_last)
        first = Request(self._seed, self._epoch, self._position, 0, parts[0], ranks)
        self._requests.next = _requests(first, number, parts, look=not self._looked)
        if self._position and not self._skips and parts[0] == 0:
            self._skips = True  # said once
            warnings.warn(
                f"the data set has no method `skip`: it is reread from the start up to sample {self._position}",
                stacklevel=2,
            )
        self._generator.manual_seed(Order(self._seed, self._epoch).seed(~self._position))
        answers = iter(self._loader)
        changed = None if self._looked else self._compare(next(answers)[2])
        self._agree(parts, ranks, changed or self._too_few(ranks))
        for at, (size, mine, batch) in enumerate(answers, 1):
            if size == 0:
                break
            self._size = size
            if at % len(parts) == 0:
                self._position += size
            self._weight = mine * ranks / size
            yield batch
            if self._pass is not this:
                raise RuntimeError("this iterator is invalid: another loop has started, or a state was loaded")
        self._epoch, self._position = self._epoch + 1, 0

    def state_dict(self) -> dict[str, Any]:
        """Where the training loop stands, the same on every rank. The batch that it was given last is consumed;
        of a batch in several parts, when the last one was given."""
        return State(self._seed, self._epoch, self._position, self._shuffle, self._known).to_dict()

    def load_state_dict(self, state: Mapping[str, Any], accept_changes: bool = False) -> None:
        """Goes on where `state` was taken, with its seed.

        If the data set has changed since, that is an error, here or at the first batch, unless `accept_changes`.
        """
        saved = State.from_dict(state)
        if saved.shuffle != self._shuffle:
            raise ValueError(
                f"the state was saved with shuffle={saved.shuffle}, and these batches have {self._shuffle}"
            )
        if not accept_changes:
            changed = saved.known.difference(self._known)
            if changed:
                raise ValueError(_CHANGED.format(changed))
        if self._length is not None and saved.position > self._length:
            raise ValueError(f"cannot resume at sample {saved.position}: the data set has only {self._length} samples")
        if not self._looked:
            self._known = replace(self._known, looks=() if accept_changes else saved.known.looks)
        self._seed, self._epoch, self._position = saved.seed, saved.epoch, saved.position
        self._pass = None

    def _rank(self) -> tuple[tuple[int, ...], int]:
        if self._place is not None:
            return self._place
        if not _distributed():
            return (int(os.environ.get("RANK", "0")),), int(os.environ.get("WORLD_SIZE", "1"))
        rank = dist.get_rank(self._group)
        if rank < 0:
            raise ValueError("this process is not in the `group` that shares the batches")
        return (rank,), dist.get_world_size(self._group)

    def _too_few(self, ranks: int) -> str | None:
        """What is wrong if a rank is left without a sample: it could not take part in the step."""
        if self._length is not None:
            smallest = smallest_batch(self._position, self.batch_size, self._length, self.drop_last)
        else:
            smallest = self.batch_size if self.drop_last else (self.batch_size + 1) // 2
        if smallest is None or smallest >= ranks:
            return None
        return (
            f"the last batch of an epoch can be as small as {smallest}, too few for {ranks} ranks: use a batch_size "
            f"of {2 * ranks} or more, or drop_last=True and at least {ranks}"
        )

    def _compare(self, looks: list | int) -> str | None:
        """Takes note of what the samples look like, and says what has changed."""
        if isinstance(looks, int):
            warnings.warn(
                f"sample {looks} differs each time it is read, so it will also differ after a restart; draw its random "
                "numbers from `random` or from the global generators of torch (CPU) and numpy",
                stacklevel=3,
            )
            looks = []
        now = replace(self._known, looks=tuple((exact, size) for exact, size in looks))
        changed = self._known.difference(now)
        if changed is None:
            self._known, self._looked = now, True
        return changed and _CHANGED.format(changed)

    def _agree(self, parts: tuple[int, ...], ranks: int, wrong: str | None) -> None:
        """Raises on every rank what is wrong on one, or where they differ."""
        if ranks > 1 and _distributed():
            mine = {
                "wrong": wrong,
                "parts": parts,
                "ranks": ranks,
                "batch_size": self.batch_size,
                "drop_last": self.drop_last,
                "state": self.state_dict(),
            }
            everyone: list[Any] = [None] * dist.get_world_size(self._group)
            dist.all_gather_object(everyone, mine, group=self._group)
            wrong = _disagreement(everyone)
        if wrong:
            raise ValueError(wrong)


_CHANGED = (
    "the data set changed since the state was saved: it {}. Use the original data set, or call "
    "load_state_dict(state, accept_changes=True), which may skip or repeat samples of this epoch"
)


def _disagreement(everyone: list[dict[str, Any]]) -> str | None:
    """What one rank says is wrong, or the first thing in which one differs from rank 0."""
    for at, each in enumerate(everyone):
        if each["wrong"]:
            return f"rank {at}: {each['wrong']}"
    for at, each in enumerate(everyone):
        for name in ("ranks", "batch_size", "drop_last"):
            if each[name] != everyone[0][name]:
                return f"ranks differ: `{name}` is {each[name]} on rank {at} and {everyone[0][name]} on rank 0"
        state, usual = each["state"], everyone[0]["state"]
        for name in ("seed", "epoch", "position", "shuffle"):
            if state[name] != usual[name]:
                return f"ranks differ: `{name}` is {state[name]} on rank {at} and {usual[name]} on rank 0"
        other = State.from_dict(usual).known.difference(State.from_dict(state).known)
        if other:
            return f"rank {at} has a different data set from rank 0: in comparison, it {other}"
    missing = set(range(everyone[0]["ranks"])).difference(*(each["parts"] for each in everyone))
    if missing:
        return f"no process has rank {min(missing)} of {everyone[0]['ranks']}: its part of each batch would be missing"
    return None


def _distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def _has_indices(dataset: Any) -> bool:
    # torch's IterableDataset inherits a `__getitem__` that only raises.
    return hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__") and not isinstance(dataset, IterableDataset)


def _lengths(dataset: Any) -> list[int] | None:
    """How many samples each shard of an iterable data set has; None if the data set does not know."""
    if hasattr(dataset, "__next__"):
        raise TypeError("an iterator can be read only once: pass the data set that creates it")
    if hasattr(dataset, "shards"):
        return [len(shard) for shard in dataset.shards]
    if not hasattr(dataset, "__iter__"):
        raise TypeError(f"{type(dataset).__name__} is not a data set: it needs `__getitem__` and `__len__`, or `__iter__`")
    return [len(dataset)] if hasattr(dataset, "__len__") else None


def _requests(first: Request, number: int | None, parts: tuple[int, ...], look: bool) -> Iterator[Request | None]:
    """What the loader's workers shall read in one pass: these parts of `number` batches, or of all that there are."""
    # Not a method: what is left of a pass must not keep its `Batches`, and so the workers, alive.
    if look:
        yield None
    for each in count() if number is None else range(number):
        for part in parts:
            yield first._replace(number=each, rank=part)


class _Requests:
    """The loader's sampler: it gives what the next pass asks for."""

    next: Iterator[Request | None] = iter(())

    def __iter__(self) -> Iterator[Request | None]:
        return self.next


def _as_it_is(answer: Any) -> Any:
    return answer


if __name__ == "__main__":
    from .data_command import main

    raise SystemExit(main())
