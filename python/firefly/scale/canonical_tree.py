"""The canonical tree: the order in which microbatch gradients are summed, on whichever rank.

A range of n > 1 microbatches is `tree(first m) + tree(rest)`, where m is the largest power of two below n. The root is
the whole batch. `ffreduce.h` applies the same rule to the sums that ranks exchange.
"""

from collections.abc import Callable
from typing import Generic, TypeVar

__all__ = ["PartialSums", "joins", "part", "rounds"]

T = TypeVar("T")


def part(number: int, rank: int, ranks: int) -> range:
    """Returns a rank's adjacent microbatches, for plans that exchange gradients once per batch."""
    return range(-(-rank * number // ranks), -(-(rank + 1) * number // ranks))


def rounds(number: int, ranks: int) -> list[range]:
    """Returns the microbatches of each round, for plans that exchange gradients after each microbatch."""
    return [range(first, min(first + ranks, number)) for first in range(0, number, ranks)]


def joins(left: range, right: range, number: int) -> bool:
    """Returns whether two adjacent subtrees are siblings in the tree over `number` leaves."""
    size = 1 << (right.stop - left.start - 1).bit_length()
    whole = right.stop - left.start == size or right.stop == number
    return whole and left.start % size == 0 and 2 * len(left) == size


class PartialSums(Generic[T]):
    """Sums of consecutive leaves, as few as the tree allows: like the digits of a binary counter."""

    def __init__(self, number: int, add: Callable[[T, T], T]) -> None:
        """`add` returns the sum of two values, and may overwrite either."""
        self.number, self.sums = number, list[tuple[range, T]]()
        self._add = add

    def push(self, leaves: range, value: T) -> None:
        """Adds the next leaf, or the sum of a whole subtree that follows."""
        while self.sums and joins(self.sums[-1][0], leaves, self.number):
            before, sum_before = self.sums.pop()
            leaves, value = range(before.start, leaves.stop), self._add(sum_before, value)
        self.sums.append((leaves, value))
