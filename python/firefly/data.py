"""Resumable batches whose order does not depend on restarts or on the number of ranks.

    from firefly.data import Batches

    batches = Batches(dataset, 512, num_workers=4)       # replaces DataLoader(dataset, 64, sampler=...)
    for epoch in range(batches.epoch, 10):
        for batch in batches:                            # this rank's part of each global batch
            train(batch)
            save({"model": ..., "data": batches.state_dict()})

See docs/data.md. `data_order` defines the order, `data_read` runs in the loader's workers, and `data_records`
handles packed samples.
"""

import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from typing import Any
from zlib import crc32

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, default_collate

from .data_marks import HEAD, Marks, first_difference
from .data_order import Order, batches_left, smallest_batch
from .data_read import MapReader, Reader, Request, ShardReader, StreamReader, is_hugging_face_stream, too_small
from .data_records import Records, write_records
from .data_state import Identity, State

__all__ = ["Batches", "Records", "write_records"]

# DataLoader arguments that control the order, with the reason why each is rejected.
_REJECTED_ARGUMENTS = {
    "sampler": "the order follows from `seed`",
    "batch_sampler": "the order follows from `seed`",
    "generator": "pass `seed` instead",
    "in_order": "batches always come in order",
}

# torch starts each process with a random seed, which is unlikely to be this small.
_MAX_USUAL_SEED = 1 << 32
_SEED_AT_IMPORT = torch.initial_seed()


class Batches:
    """The batches of a data set. Each iteration covers one epoch.

    An iteration continues where the last one stopped, also in another process that has loaded the state.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        *,
        seed: int | None = None,
        shuffle: bool | None = None,
        drop_last: bool = False,
        rank: int | Sequence[int] | None = None,
        ranks: int | None = None,
        group: dist.ProcessGroup | None = None,
        check_order: bool = True,
        collate_fn: Callable[[list], Any] | None = None,
        **loader: Any,
    ) -> None:
        """Creates the loader.

        batch_size  the global batch size, over all ranks
        seed        seeds the order and the samples' random numbers; by default the seed that rank 0 gave to
                    `torch.manual_seed` if all of the job's processes share the batches, and otherwise 0
        shuffle     by default on for indexed and sharded data sets; a stream keeps its order
        drop_last   skip the samples of each epoch that do not fill a batch
        rank, ranks which part of each batch this process gets; by default its rank in `group`. A list of parts is
                    yielded in order, each collated separately
        group       the processes that share the batches; by default all of torch.distributed, or RANK and WORLD_SIZE
                    if that is not initialized
        check_order compare the samples that an iterable gives to each rank and worker, and after a restart
        collate_fn, loader   DataLoader's own: num_workers, pin_memory, persistent_workers, prefetch_factor, ...
        """
        for name in loader:
            if name in _REJECTED_ARGUMENTS:
                raise TypeError(f"Batches takes no `{name}`: {_REJECTED_ARGUMENTS[name]}")
        for name, number, least in (("batch_size", batch_size, 1), ("seed", 0 if seed is None else seed, 0)):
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
        # The same attributes as DataLoader.
        self.dataset, self.batch_size, self.drop_last = dataset, batch_size, drop_last
        self._length = length
        self._seed_pending = seed is None
        self._seed, self._epoch, self._position = _manual_seed() if seed is None else seed, 0, 0
        self._check_order = check_order
        self._marks: Marks = {}
        # An iterable without fingerprints of its own is identified by the first samples of the current epoch.
        self._identified_by_head = not (mapped or (length is None and is_hugging_face_stream(dataset)))
        self._weight = 1.0
        self._size = 0
        self._iteration: object = None
        # Until its samples are fingerprinted, the data set is assumed to match the loaded state.
        self._identity = Identity(length, None if mapped or lengths is None else crc32(repr(lengths).encode()))
        self._fingerprinted = self._identified_by_head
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
            reader, None, sampler=self._requests, collate_fn=_unchanged, generator=self._generator, **loader
        )

    @property
    def epoch(self) -> int:
        """The current epoch, counted from 0."""
        return self._epoch

    @property
    def position(self) -> int:
        """The number of samples of this epoch that were delivered to all ranks."""
        return self._position

    @property
    def size(self) -> int:
        """The global size of the latest batch."""
        return self._size

    @property
    def weight(self) -> float:
        """The weight of this rank's mean over the latest batch in an average over ranks: 1 if all parts are equal."""
        return self._weight

    def __len__(self) -> int:
        """The number of batches in a full epoch."""
        if self._length is None:
            raise TypeError("cannot count the batches: the data set has no length")
        return batches_left(0, self.batch_size, self._length, self.drop_last)

    def __iter__(self) -> Iterator[Any]:
        """Yields the remaining batches of the epoch."""
        this = self._iteration = object()
        parts, ranks = self._rank()
        number = None
        if self._length is not None:
            number = batches_left(self._position, self.batch_size, self._length, self.drop_last)
        self._settle_seed(ranks)
        first = Request(self._seed, self._epoch, self._position, 0, parts[0], ranks)
        workers = max(1, self._loader.num_workers)
        # A reader that nothing is compared with does not open a shard only for the probe.
        reads_head = not hasattr(self.dataset, "shards") or (ranks == 1 and not (self._position and self._skips))
        compares = reads_head or workers > 1 or self._communicates(ranks)
        probes = workers if self._check_order and compares and not _has_indices(self.dataset) else 0
        self._requests.next = _requests(first, number, parts, workers, not self._fingerprinted, probes)
        if self._position and not self._skips and parts[0] == 0:
            self._skips = True  # warn only once
            warnings.warn(
                f"the data set has no method `skip`: it is reread from the start up to sample {self._position}",
                stacklevel=2,
            )
        self._generator.manual_seed(Order(self._seed, self._epoch).seed(~self._position))
        if not _has_indices(self.dataset) and hasattr(self.dataset, "set_epoch"):
            # Before the workers do: a wrapped Hugging Face stream adds up concurrent changes of its epoch.
            self.dataset.set_epoch(self._epoch)
        responses = iter(self._loader)
        changed, self._marks = None, {}
        if not self._fingerprinted:
            _, _, fingerprints, self._marks = next(responses)
            changed = self._compare(fingerprints)
        for *_, marks in islice(responses, probes):
            changed = self._add_marks(marks) or changed
        self._agree(parts, ranks, changed or self._compare_head() or self._too_few(ranks))
        for at, (size, mine, batch, marks) in enumerate(responses, 1):
            if probes and marks and (error := self._add_marks(marks)):
                raise ValueError(error)
            if size == 0:
                break
            self._size = size
            if at % len(parts) == 0:
                self._position += size
            self._weight = mine * ranks / size
            yield batch
            if self._iteration is not this:
                raise RuntimeError("this iterator is invalid: another loop has started, or a state was loaded")
        if probes:
            # Orders can also diverge after the first samples, for example at the second file.
            self._agree(parts, ranks, None)
        self._epoch, self._position = self._epoch + 1, 0

    def state_dict(self) -> dict[str, Any]:
        """Returns the position in the data, which is identical on all ranks.

        A batch counts as consumed once it, or its last part, has been yielded.
        """
        return State(self._seed, self._epoch, self._position, self._shuffle, self._identity).to_dict()

    def load_state_dict(self, state: Mapping[str, Any], accept_changes: bool = False) -> None:
        """Resumes at the position and with the seed of `state`.

        Unless `accept_changes` is set, a changed data set raises an error, here or at the first batch.
        """
        saved = State.from_dict(state)
        if saved.shuffle != self._shuffle:
            raise ValueError(
                f"the state was saved with shuffle={saved.shuffle}, and these batches have {self._shuffle}"
            )
        if not accept_changes:
            changed = saved.identity.difference(self._comparable())
            if changed:
                raise ValueError(_CHANGED.format(changed))
        if self._length is not None and saved.position > self._length:
            raise ValueError(f"cannot resume at sample {saved.position}: the data set has only {self._length} samples")
        if self._identified_by_head or not self._fingerprinted:
            self._identity = replace(self._identity, fingerprints=() if accept_changes else saved.identity.fingerprints)
        self._seed, self._epoch, self._position = saved.seed, saved.epoch, saved.position
        self._seed_pending &= (saved.epoch, saved.position) == (0, 0)
        self._iteration = None

    def _rank(self) -> tuple[tuple[int, ...], int]:
        if self._place is not None:
            return self._place
        if not _distributed():
            return (int(os.environ.get("RANK", "0")),), int(os.environ.get("WORLD_SIZE", "1"))
        rank = dist.get_rank(self._group)
        if rank < 0:
            raise ValueError("this process is not in the `group` that shares the batches")
        return (rank,), dist.get_world_size(self._group)

    def _communicates(self, ranks: int) -> bool:
        """Whether there are other processes to compare with."""
        return _distributed() and (ranks > 1 or self._group is not None) and dist.get_world_size(self._group) > 1

    def _gather(self, value: Any) -> list[Any]:
        everyone: list[Any] = [None] * dist.get_world_size(self._group)
        dist.all_gather_object(everyone, value, group=self._group)
        return everyone

    def _settle_seed(self, ranks: int) -> None:
        """Replaces this process's own `torch.manual_seed`, because scripts often add their rank to it."""
        processes = dist.get_world_size() if _distributed() else max(ranks, int(os.environ.get("WORLD_SIZE") or 1))
        seeds = self._gather(self._seed) if self._communicates(ranks) else [self._seed]
        if self._seed_pending:
            # Processes outside the group, such as other pipeline stages, may need the same batches.
            self._seed, self._seed_pending = seeds[0] if len(seeds) == processes else 0, False

    def _add_marks(self, marks: Marks) -> str | None:
        """Records a worker's marks, and returns an error message if they contradict another's."""
        position = first_difference(self._marks, marks)
        self._marks.update(marks)
        return None if position is None else _OTHER_ORDER.format(position, "this rank's workers")

    def _comparable(self) -> Identity:
        """The identity without the fingerprints that depend on the epoch."""
        return replace(self._identity, fingerprints=()) if self._identified_by_head else self._identity

    def _compare_head(self) -> str | None:
        """Records an iterable's first samples, and returns an error message if this epoch began with others."""
        if not self._identified_by_head:
            return None
        before = dict(enumerate(self._identity.fingerprints)) if self._position else {}
        if (position := first_difference(before, self._marks)) is not None:
            return (
                _CHANGED.format(f"has another sample at position {position} (does it shuffle without a seed?)")
                + ". If only the augmentations differ, pass `check_order=False`"
            )
        head = tuple(self._marks[at] for at in range(HEAD) if at in self._marks)
        self._identity = replace(self._identity, fingerprints=head or tuple(before.values()))
        return None

    def _too_few(self, ranks: int) -> str | None:
        """Returns an error message if a rank would get no sample, and so could not take part in a step."""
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

    def _compare(self, fingerprints: list | int) -> str | None:
        """Records the samples' fingerprints, and returns an error message if they have changed."""
        if isinstance(fingerprints, int):
            warnings.warn(
                f"sample {fingerprints} differs each time it is read, so it will also differ after a restart; "
                "draw its random numbers from `random` or from the global generators of torch (CPU) and numpy",
                stacklevel=3,
            )
            fingerprints = []
        now = replace(self._identity, fingerprints=tuple((exact, size) for exact, size in fingerprints))
        changed = self._identity.difference(now)
        if changed is None:
            self._identity, self._fingerprinted = now, True
        return changed and _CHANGED.format(changed)

    def _agree(self, parts: tuple[int, ...], ranks: int, error: str | None) -> None:
        """Raises on every rank if one has an error, or if their settings differ."""
        if self._communicates(ranks):
            mine = {
                "error": error,
                "parts": parts,
                "ranks": ranks,
                "batch_size": self.batch_size,
                "drop_last": self.drop_last,
                "state": self.state_dict(),
                "identity": self._comparable(),
                "marks": self._marks if self._check_order else {},
            }
            everyone = self._gather(mine)
            error = _disagreement(everyone)
            if not error:
                # Rounding must not make the ranks' states differ.
                self._identity = State.from_dict(everyone[0]["state"]).identity
        if error:
            raise ValueError(error)


_CHANGED = (
    "the data set changed since the state was saved: it {}. Use the original data set, or call "
    "load_state_dict(state, accept_changes=True), which may skip or repeat samples of this epoch"
)
_OTHER_ORDER = (
    "sample {} of the data set differs between {}, so samples would be lost. Batches splits the data itself: remove "
    "any split by rank or worker, and draw random numbers from a fixed seed, or from `random` or the global generators "
    "of torch and numpy. If only the augmentations differ, pass `check_order=False`"
)


def _disagreement(everyone: list[dict[str, Any]]) -> str | None:
    """Returns the first rank's error, or the first difference from rank 0."""
    for at, each in enumerate(everyone):
        if each["error"]:
            return f"rank {at}: {each['error']}"
    for at, each in enumerate(everyone):
        for name in ("ranks", "batch_size", "drop_last"):
            if each[name] != everyone[0][name]:
                return f"ranks differ: `{name}` is {each[name]} on rank {at} and {everyone[0][name]} on rank 0"
        state, usual = each["state"], everyone[0]["state"]
        for name in ("seed", "epoch", "position", "shuffle"):
            if state[name] != usual[name]:
                return f"ranks differ: `{name}` is {state[name]} on rank {at} and {usual[name]} on rank 0"
        other = everyone[0]["identity"].difference(each["identity"])
        if other:
            return f"rank {at} has a different data set from rank 0: in comparison, it {other}"
        if (position := first_difference(everyone[0]["marks"], each["marks"])) is not None:
            return _OTHER_ORDER.format(position, f"ranks 0 and {at}")
    missing = set(range(everyone[0]["ranks"])).difference(*(each["parts"] for each in everyone))
    if missing:
        return f"no process has rank {min(missing)} of {everyone[0]['ranks']}: its part of each batch would be missing"
    return None


def _manual_seed() -> int:
    """The seed that the script gave to `torch.manual_seed`, or 0."""
    seed = torch.initial_seed()
    return seed if seed < _MAX_USUAL_SEED or seed != _SEED_AT_IMPORT else 0


def _distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def _has_indices(dataset: Any) -> bool:
    # torch's IterableDataset inherits a `__getitem__` that only raises.
    return hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__") and not isinstance(dataset, IterableDataset)


def _lengths(dataset: Any) -> list[int] | None:
    """Returns the length of each shard of an iterable data set, or None if it has no length."""
    if hasattr(dataset, "__next__"):
        raise TypeError("an iterator can be read only once: pass the data set that creates it")
    if hasattr(dataset, "shards"):
        return [len(shard) for shard in dataset.shards]
    if not hasattr(dataset, "__iter__"):
        raise TypeError(
            f"{type(dataset).__name__} is not a data set: it needs `__getitem__` and `__len__`, or `__iter__`"
        )
    return [len(dataset)] if hasattr(dataset, "__len__") else None


def _requests(
    first: Request, number: int | None, parts: tuple[int, ...], workers: int, fingerprint: bool, probes: int
) -> Iterator[Request | None]:
    """Yields the requests of one iteration: `parts` of `number` batches, or of all batches if `number` is None."""
    # Not a method, because an abandoned iteration must not keep its `Batches` and their workers alive.
    if fingerprint:
        yield None
    yield from [first._replace(probe=True)] * probes
    for each in count() if number is None else range(number):
        for at, part in enumerate(parts):
            # The DataLoader gives requests to its workers in turn.
            later, its_part = divmod(at + workers, len(parts))
            following = (each + later, parts[its_part]) if number is None or each + later < number else None
            yield first._replace(number=each, rank=part, following=following)


class _Requests:
    """The loader's sampler, which yields the requests of the next iteration."""

    next: Iterator[Request | None] = iter(())

    def __iter__(self) -> Iterator[Request | None]:
        return self.next


def _unchanged(answer: Any) -> Any:
    return answer


if __name__ == "__main__":
    from .data_command import main

    raise SystemExit(main())
