"""The readers of `firefly.data`, which run in the loader's worker processes or in the trainer.

To torch's DataLoader, a reader is a map-style data set whose items are batches and whose indices are `Request`s. A
request holds everything that the order depends on, and the DataLoader returns responses in request order. A response
is the global batch size (0 after the last batch), this rank's number of samples, those samples, collated, and the
marks of the samples that were read for it.
"""

import copy
import math
import random
import sys
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate, chain, islice, repeat
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils.data import Dataset, Subset, get_worker_info
from torch.utils.data._utils import worker

from . import _trace
from .data_marks import HEAD, Marks, is_marked, mark
from .data_order import Order, Turns, batch_at, share
from .data_records import detached, reads_batches
from .data_state import probe_indices


class Request(NamedTuple):
    """The `number`-th batch after position `first`: the part of `rank`."""

    seed: int
    epoch: int
    first: int
    number: int
    rank: int
    ranks: int
    following: tuple[int, int] | None = None
    """The number and the rank of the next request to the same worker."""
    probe: bool = False
    """Asks only for the marks of the epoch's first samples."""


Response = tuple[int, int, Any, Marks]

_STREAM_PROBE_SAMPLES = 16

_track = _trace.Track("samples")


class Reader(Dataset[Response]):
    """The base of all readers: it selects a rank's part of a batch, and seeds each sample."""

    def __init__(
        self,
        dataset: Any,
        size: int,
        length: int | None,
        shuffle: bool,
        drop_last: bool,
        collate: Callable[[list], Any],
    ) -> None:
        self.dataset = dataset
        self.size, self.length, self.shuffle, self.drop_last, self.collate = size, length, shuffle, drop_last, collate
        self.epoch: tuple[int, int] | None = None
        self.order = Order(0, 0)
        self.marks: Marks = {}

    def __getitem__(self, request: Request | None) -> Response:
        """Reads a batch. The request None asks for the data set's fingerprints."""
        response = self._respond(request)
        marks, self.marks = self.marks, {}
        return *response, marks

    def _respond(self, request: Request | None) -> tuple[int, int, Any]:
        if request is None:
            with _preserved_random_state():
                return 0, 0, self.fingerprints()
        with _track.during("batch"), _preserved_random_state():
            if self.epoch != (request.seed, request.epoch):
                self.epoch = request.seed, request.epoch
                self.begin(request.seed, request.epoch)
            if request.probe:
                self.probe()
                return 0, 0, None
            batch = self.batch(request)
            if not batch:
                return 0, 0, None
            if len(batch) < request.ranks:
                raise ValueError(
                    f"{len(batch)} samples are left of epoch {request.epoch}, too few for {request.ranks} ranks: "
                    "finish the epoch with fewer ranks, or set drop_last=True"
                )
            mine = share(batch, request.rank, request.ranks)
            self.prefetch(request, mine)
            samples = self.samples(mine)
            # The random numbers of collation (masks, mixing) belong to no single sample.
            _seed(self.order.seed(~mine.start))
            return len(batch), len(samples), self.collate(samples)

    def begin(self, seed: int, epoch: int) -> None:
        """Starts or resumes an epoch."""
        self.order = Order(seed, epoch, self.length, self.shuffle)

    def probe(self) -> None:
        """Marks the epoch's first samples."""
        raise NotImplementedError

    def batch(self, request: Request) -> range:
        assert self.length is not None
        return batch_at(request.first, request.number, self.size, self.length, self.drop_last)

    def prefetch(self, request: Request, positions: range) -> None:
        """Starts to read `positions` and the following request, if the data set can."""

    def samples(self, positions: range) -> list:
        raise NotImplementedError

    def fingerprints(self) -> list[tuple[int, float]] | int:
        """Returns the fingerprints of the probed samples, or the index of the first that differs when reread."""
        raise NotImplementedError


class MapReader(Reader):
    """A reader of a data set with `__getitem__`."""

    def begin(self, seed: int, epoch: int) -> None:
        super().begin(seed, epoch)
        self.known: dict[range, list[int]] = {}

    def indices(self, positions: range) -> list[int]:
        """The indices at `positions`. The two latest results are kept, because prefetching needs them again."""
        if positions not in self.known:
            self.known = dict(list(self.known.items())[-1:])
            self.known[positions] = [self.order.index(position) for position in positions]
        return self.known[positions]

    def prefetch(self, request: Request, positions: range) -> None:
        if request.following is None or not reads_batches(_resolve(self.dataset, [])[0]):
            return
        number, rank = request.following
        following = share(self.batch(request._replace(number=number)), rank, request.ranks)
        for each in positions, following:
            # The request that needs an invalid index of a Subset reports it.
            with suppress(IndexError):
                records, indices = _resolve(self.dataset, self.indices(each))
                records.prefetch(indices)

    def samples(self, positions: range) -> list:
        samples = []
        iterator = read_samples(self.dataset, self.indices(positions))
        for position in positions:
            _seed(self.order.seed(position))
            samples.append(next(iterator))
        return samples

    def fingerprints(self) -> list[tuple[int, float]] | int:
        fingerprints = []
        assert self.length is not None
        for index in probe_indices(self.length):
            (first, marked), (again, marked_again) = (self._fingerprint(index) for _ in range(2))
            if first != again:
                return index
            fingerprints.append(first)
            if marked == marked_again:
                self.marks[index] = marked
        return fingerprints

    def _fingerprint(self, index: int) -> tuple[tuple[int, float], tuple[int, float]]:
        _seed(index)
        sample = self.dataset[index]
        return fingerprint(sample), mark(sample)


def _resolve(dataset: Any, indices: list[int]) -> tuple[Any, list[int]]:
    """Returns the data set below any Subsets, and the indices in it."""
    while type(dataset) is Subset:
        dataset, indices = dataset.dataset, [dataset.indices[index] for index in indices]
    return dataset, indices


def read_samples(dataset: Any, indices: list[int]) -> Iterator:
    """Returns the samples lazily. Packed samples are first read in one request."""
    dataset, indices = _resolve(dataset, indices)
    # A worker cannot pickle views, and torch would collate them as sequences of numbers.
    if not reads_batches(dataset):
        return map(detached, map(dataset.__getitem__, indices))
    return map(bytes, dataset.read(indices)) if dataset.views and dataset.decode is None else dataset.read(indices)


def is_hugging_face_stream(dataset: Any) -> bool:
    return isinstance(dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ()))


def _stream_at(stream: Any, epoch: int) -> Any:
    """Returns a copy of a Hugging Face stream that is set to `epoch`."""
    stream = copy.copy(stream)
    # The original keeps its epoch in shared memory, which workers would update without a lock.
    stream._epoch = 0
    stream.set_epoch(epoch)
    return stream


class _IterableReader(Reader):
    """The base of the readers of iterable data sets."""

    def begin(self, seed: int, epoch: int) -> None:
        super().begin(seed, epoch)
        if is_hugging_face_stream(self.dataset):
            self.dataset = _stream_at(self.dataset, epoch)
        elif hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)
        self.shards = getattr(self.dataset, "shards", [self.dataset]) if self.length else [self.dataset]
        # The shard that the epoch starts with, and the position of its first sample's seed.
        self.marked = self.first_seed = 0
        self.head_marks: Marks | None = None
        # The probe's samples are used, because reading may have consumed them.
        self.probed: Iterator | None = None

    def probe(self) -> None:
        if self.head_marks is None:
            head = []
            with _no_worker(), suppress(StopIteration):
                iterator, _ = self.open(self.marked, 0)
                for place in range(HEAD):
                    _seed(self.order.seed(self.first_seed + place))
                    head.append(next(iterator))
            self.probed, self.head_marks = chain(head, iterator), self.marks
        self.marks = dict(self.head_marks)

    def open(self, shard: int, place: int) -> tuple[Iterator, int]:
        """Returns an iterator and the index of its next sample: `place`, or 0 if the data set cannot skip."""
        samples = self.shards[shard]
        # `__iter__` may shuffle at once, instead of at the first sample.
        _seed(self.order.seed(~shard))
        # Hugging Face's `skip` gives another order after epoch 0, and it reads the skipped samples anyway.
        if place and hasattr(samples, "skip") and not is_hugging_face_stream(samples):
            return iter(samples.skip(place)), place
        if shard != self.marked:
            return iter(samples), 0
        probed, self.probed = self.probed, None
        return probed or self._marking(iter(samples)), 0

    def _marking(self, samples: Iterator) -> Iterator:
        # An iterator need not have `__iter__`.
        for place, sample in enumerate(map(next, repeat(samples))):
            if is_marked(place):
                self.marks[place] = mark(sample)
            yield sample


class ShardReader(_IterableReader):
    """A reader of shards with known lengths. It opens only the shards that hold its samples."""

    def __init__(self, dataset: Any, lengths: Sequence[int], *settings: Any) -> None:
        super().__init__(dataset, *settings)
        self.lengths = lengths
        self.starts = [0, *accumulate(lengths)]
        self.opened: OrderedDict[int, tuple[Iterator, int]] = OrderedDict()

    def begin(self, seed: int, epoch: int) -> None:
        super().begin(seed, epoch)
        self.turns = Turns(self.lengths, Order(seed, epoch, len(self.lengths), self.shuffle))
        self.marked = self.turns.at(0)[0]
        self.first_seed = self.starts[self.marked]
        self.opened.clear()

    def samples(self, positions: range) -> list:
        samples: list = []
        with _no_worker():
            while len(samples) < len(positions):
                shard, place, run = self.turns.at(positions[len(samples)])
                samples += self._read(shard, place, min(run, len(positions) - len(samples)))
        return samples

    def _read(self, shard: int, place: int, number: int) -> list:
        iterator, at = self.opened.pop(shard, (None, 0))
        if iterator is None or at > place:
            iterator, at = self.open(shard, place)
        samples = []
        for each in range(at, place + number):
            _seed(self.order.seed(self.starts[shard] + each))
            try:
                sample = next(iterator)
            except StopIteration:
                raise ValueError(f"{self._name(shard)} ended after {each} samples") from None
            if each >= place:
                samples.append(sample)
        if place + number < self.lengths[shard]:
            self.opened[shard] = iterator, place + number
            if len(self.opened) > Turns.GROUP:
                self.opened.popitem(last=False)
        elif next(iterator, self) is not self:
            raise ValueError(f"{self._name(shard)} has more samples")
        return samples

    def _name(self, shard: int) -> str:
        what = f"shard {shard} of the data set" if hasattr(self.dataset, "shards") else "the data set"
        return f"{what} reports {self.lengths[shard]} samples (`len`), but"


class StreamReader(_IterableReader):
    """A reader of a data set without a length. Every reader reads all of it.

    It reads one batch ahead, because the last two batches of an epoch share the remainder.
    """

    def begin(self, seed: int, epoch: int) -> None:
        super().begin(seed, epoch)
        self.iterator: Iterator | None = None
        # The buffered samples, from position `at` on.
        self.read: deque = deque()
        self.at = 0
        self.ended = False

    def batch(self, request: Request) -> range:
        start = request.first + request.number * self.size
        # The last batch begins up to half a batch earlier than if all were full.
        keep = max(request.first, start - self.size // 2)
        # A failed read exhausts the iterator, so a retry must open a new one.
        iterator, self.iterator = self.iterator, None
        with _no_worker():
            if iterator is None or keep < self.at:
                iterator, self.at = self.open(0, keep)
                self.read.clear()
                self.ended = False
            while not self.ended and self.at + len(self.read) < start + 2 * self.size:
                _seed(self.order.seed(self.at + len(self.read)))
                try:
                    self.read.append(next(iterator))
                except StopIteration:
                    self.ended = True
                self._discard(keep)
        self.iterator = iterator
        self._discard(keep)
        end = self.at + len(self.read)
        if end < request.first:
            raise ValueError(
                f"the data set changed: it has {end} samples now, and {request.first} of epoch {request.epoch} were "
                "consumed before"
            )
        if end < self.size and request.first == 0:
            raise ValueError(too_small(self.size, end))
        return batch_at(request.first, request.number, self.size, end, self.drop_last)

    def fingerprints(self) -> list[tuple[int, float]] | int:
        """Only for Hugging Face streams. Reading another stream may consume its samples."""
        found = []
        with _no_worker():
            for _ in range(2):
                _seed(0)
                found.append(fingerprint(list(islice(_stream_at(self.dataset, 0), _STREAM_PROBE_SAMPLES))))
        return found[:1] if found[0] == found[1] else 0

    def _discard(self, before: int) -> None:
        while self.read and self.at < before:
            self.read.popleft()
            self.at += 1

    def samples(self, positions: range) -> list:
        return [self.read[position - self.at] for position in positions]


def too_small(size: int, length: int) -> str:
    """Returns the error message for a data set that cannot fill a batch of `size`."""
    return (
        f"a batch of {size} is larger than the data set, which has {length} samples"
        if length
        else "the data set is empty"
    )


def _seed(seed: int) -> None:
    # torch.manual_seed would also seed every device, which takes a hundred times as long.
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    numpy.random.seed(seed & 0xFFFFFFFF)


@contextmanager
def _preserved_random_state() -> Iterator[None]:
    """Restores the generators afterwards, because without workers they are the trainer's."""
    states = torch.default_generator.get_state(), random.getstate(), numpy.random.get_state()
    try:
        yield
    finally:
        torch.default_generator.set_state(states[0])
        random.setstate(states[1])
        numpy.random.set_state(states[2])


@contextmanager
def _no_worker() -> Iterator[None]:
    """Hides the worker from the data set, which would otherwise skip the samples of other workers."""
    info = get_worker_info()
    worker._worker_info = None
    if get_worker_info() is not None:
        raise RuntimeError("cannot iterate a data set in a worker with this version of torch; set num_workers=0")
    try:
        yield
    finally:
        worker._worker_info = info


def fingerprint(sample: Any) -> tuple[int, float]:
    """Returns a checksum of a sample's exact values, and the mean magnitude of its floating-point values."""
    exact: list[str] = []
    real: list[float] = []
    _collect(sample, exact, real)
    size = math.fsum(real) / len(real) if real else 0.0
    return zlib.crc32("\n".join(exact).encode(errors="replace")), size if math.isfinite(size) else -1.0


def _collect(value: Any, exact: list[str], real: list[float]) -> None:
    if isinstance(value, float):
        real.append(abs(value))
    elif value is None or isinstance(value, (int, str, bytes)):
        exact.append(repr(value))
    elif isinstance(value, dict):
        exact.append(repr(list(value)))
        for each in value.values():
            _collect(each, exact, real)
    elif isinstance(value, (list, tuple)):
        exact.append(str(len(value)))
        for each in value:
            _collect(each, exact, real)
    elif isinstance(value, torch.Tensor) and value.layout == torch.strided:
        value = value.detach().cpu()
        _collect(value.double().numpy() if value.is_floating_point() else value.resolve_conj().numpy(), exact, real)
    elif hasattr(value, "__array_interface__"):  # numpy's own, and images
        array = numpy.asarray(value)
        exact.append(f"{array.dtype.kind} {array.shape}")
        if array.dtype.kind in "fc":
            real.append(float(numpy.abs(array).mean(dtype=numpy.float64)) if array.size else 0.0)
        elif array.dtype.kind != "O":
            exact.append(str(zlib.crc32(array.tobytes())))
    else:
        exact.append(type(value).__qualname__)
