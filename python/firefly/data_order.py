"""The sample order of `firefly.data`, as pure functions.

    epoch    positions 0, 1, 2, ... of an order that seed and epoch determine (`Order`)
    batch    a range of positions (`batch_at`), whose start follows from the samples consumed before
    rank     gets a range of each batch (`share`)
    shards   are interleaved in an order that follows from their lengths (`Turns`)

Only `share` depends on the number of ranks, and the only state is the number of consumed samples. Saved positions refer
to this order, so a change needs a new state version (docs/formats.md). The module imports neither torch nor the rest of
the package.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise

__all__ = ["Order", "Permutation", "Turns", "batch_at", "batches_left", "share", "smallest_batch"]

_64 = (1 << 64) - 1


def _keys(number: int, *what: object) -> list[int]:
    """Derives `number` 64-bit words from `what`."""
    digests = (hashlib.blake2b(repr((at, *what)).encode(), digest_size=8).digest() for at in range(number))
    return [int.from_bytes(digest, "little") for digest in digests]


class Permutation:
    """A pseudorandom permutation of 0 to length - 1 in constant memory.

    A Feistel network permutes the next power of two. Cycle walking maps results back into the range.
    """

    ROUNDS = 5
    # On fewer numbers the network reaches some orders much more often than others.
    MIN_BITS = 6

    def __init__(self, length: int, *key: object) -> None:
        bits = max((length - 1).bit_length(), self.MIN_BITS)
        self.length = length
        self._shift = bits // 2
        self._low, self._high = (1 << self._shift) - 1, (1 << (bits - self._shift)) - 1
        words = _keys(2 * self.ROUNDS, "permutation", *key)
        self._rounds = list(zip(words[::2], words[1::2], strict=True))

    def __getitem__(self, position: int) -> int:
        if not 0 <= position < self.length:
            raise IndexError(f"position {position} of {self.length}")
        low_mask, high_mask, shift = self._low, self._high, self._shift
        while True:
            low, high = position & low_mask, position >> shift
            for one, other in self._rounds:
                high ^= ((low ^ one) * 0x9E3779B97F4A7C15 & _64) >> 32 & high_mask
                low ^= ((high ^ other) * 0xBF58476D1CE4E5B9 & _64) >> 32 & low_mask
            position = high << shift | low
            if position < self.length:
                return position


class Order:
    """The order of one epoch: the sample and the random seed at each position."""

    def __init__(self, seed: int, epoch: int, length: int | None = None, shuffle: bool = False) -> None:
        self._permutation = Permutation(length, seed, epoch) if shuffle and length else None
        (self._key,) = _keys(1, "sample", seed, epoch)

    def index(self, position: int) -> int:
        return position if self._permutation is None else self._permutation[position]

    def seed(self, position: int) -> int:
        """Returns the 64-bit seed of the sample at `position`."""
        # splitmix64, of which this is the position-th number.
        word = (self._key + position * 0x9E3779B97F4A7C15) & _64
        word = (word ^ (word >> 30)) * 0xBF58476D1CE4E5B9 & _64
        word = (word ^ (word >> 27)) * 0x94D049BB133111EB & _64
        return word ^ (word >> 31)


def batch_at(first: int, number: int, size: int, length: int, drop_last: bool = False) -> range:
    """Returns the positions of the `number`-th batch after `first` in an epoch of `length`, or an empty range.

    Batches have `size` samples. The last two share the remainder equally, so that no batch has less than half of
    `size` and every rank gets a sample.
    """
    start = first + number * size
    left = length - start
    if left >= 2 * size or (drop_last and left >= size):
        return range(start, start + size)
    if drop_last or left <= 0:
        return range(length, length)
    if left > size:
        return range(start, start + (left + 1) // 2)
    if number > 0:
        start = batch_at(first, number - 1, size, length).stop
    return range(start, length)


def batches_left(first: int, size: int, length: int, drop_last: bool = False) -> int:
    """How many batches follow `first`."""
    left = length - first
    return left // size if drop_last else -(-left // size)


def smallest_batch(first: int, size: int, length: int, drop_last: bool = False) -> int | None:
    """How many samples the smallest batch after `first` has; None if there is no batch."""
    number = batches_left(first, size, length, drop_last)
    return len(batch_at(first, number - 1, size, length, drop_last)) if number else None


def share(batch: range, rank: int, ranks: int) -> range:
    """The part of `batch` that `rank` gets. Parts follow each other by rank and differ by one sample at most."""
    size = len(batch)
    return batch[rank * size // ranks : (rank + 1) * size // ranks]


class Turns:
    """The interleaving of shards with known lengths: `RUN` samples of one, then of the next.

    `GROUP` shards are interleaved at a time. A reader therefore has few shards open, and ranks and workers whose
    parts fall into different runs read different shards.
    """

    RUN = 16
    GROUP = 64

    def __init__(self, lengths: Sequence[int], order: Order) -> None:
        """`order` is the order of the shards."""
        self._shards = [order.index(at) for at in range(len(lengths))]
        self._lengths = [lengths[shard] for shard in self._shards]
        groups = range(0, len(lengths), self.GROUP)
        self._ends = list(accumulate(sum(self._lengths[at : at + self.GROUP]) for at in groups))
        self._group = -1
        self._stretches: list[tuple[int, int, list[int]]] = []

    def at(self, position: int) -> tuple[int, int, int]:
        """Returns the shard, the index in it, and the number of samples left in this run, including this one."""
        group = bisect_right(self._ends, position)
        if group != self._group:
            self._enter(group)
        position -= self._ends[group - 1] if group else 0
        begin, round_, ends = self._stretches[bisect_right(self._stretches, position, key=lambda each: each[0]) - 1]
        rounds, position = divmod(position - begin, ends[-1])
        turn = bisect_right(ends, position)
        before = ends[turn - 1] if turn else 0
        place = (round_ + rounds) * self.RUN + position - before
        return self._shards[group * self.GROUP + turn], place, ends[turn] - position

    def _enter(self, group: int) -> None:
        """Lists the stretches of rounds in which every shard of the group gives equally many samples.

        Each is the position where it begins, its first round, and where each shard's run ends within a round."""
        lengths = self._lengths[group * self.GROUP : (group + 1) * self.GROUP]
        changes = sorted({0}.union(*({length // self.RUN, length // self.RUN + 1} for length in lengths)))
        begin, stretches = 0, []
        for first, after in pairwise(changes):
            ends = list(accumulate(min(max(length - first * self.RUN, 0), self.RUN) for length in lengths))
            if ends[-1]:
                stretches.append((begin, first, ends))
                begin += ends[-1] * (after - first)
        self._group, self._stretches = group, stretches
