"""The check that a loop which cuts its batch into parts by position treats all parts alike.

Each rank cuts its own samples, so the first half on the ranks is not the first half in one process.
"""

import math
from collections.abc import Iterable
from typing import Any

import torch

from .terms import Kind, Term

__all__ = ["Parts"]


class Parts:
    """The parts of one batch that the terms of its losses cover."""

    def __init__(self, samples: int) -> None:
        self._samples, self._began = samples, 0
        # For each call of a model, the sequence numbers of its nodes, and its number of samples if it got a part.
        self._calls: list[tuple[range, int | None]] = []
        self._rows: int | None = None
        # For each term, the number of samples in each of its parts, and the weight of one of them.
        self._found: dict[str, list[tuple[int, float]]] = {}

    @property
    def has_parts(self) -> bool:
        return any(rows for _, rows in self._calls)

    def enter_model(self, rows: int | None) -> None:
        self._began, self._rows = _next_node(), rows

    def leave_model(self) -> None:
        self._calls.append((range(self._began, _next_node()), self._rows))

    def add(self, terms: Iterable[Term]) -> None:
        for term in terms:
            if term.kind is not Kind.CONSTANT and (rows := self._rows_of(term.node)):
                count = 1 if term.kind is Kind.SUM else rows if term.count is None else term.count
                self._found.setdefault(term.name, []).append((rows, term.numbers / count if count else math.nan))

    def problem(self, weighted: bool) -> str | None:
        """Returns how the parts differ. `weighted` says whether the script has stated how its loss adds up."""
        for name, parts in self._found.items():
            if (rows := sum(rows for rows, _ in parts)) % self._samples:
                return (
                    f"a term of the loss ({name}) takes {rows} of this rank's {self._samples} samples by their position"
                )
            weights = [weight for _, weight in parts if not math.isnan(weight)]
            if weights and not weighted and not math.isclose(min(weights), max(weights), rel_tol=1e-4):
                return (
                    f"the loop cuts the batch into chunks whose samples get different weights in the loss ({name}); use "
                    "run.step with `microbatch=` in the plan instead"
                )
        return None

    def _rows_of(self, root: Any) -> int | None:
        """Returns the number of samples that a term covers, or None if it takes the whole batch."""
        found: dict[Any, int | None] = {}
        pending, seen = [(root, 0)], set()
        while pending:
            edge = node, index = pending.pop()
            if node is None or edge in seen:
                continue
            seen.add(edge)
            if call := next((each for each in self._calls if node._sequence_nr() in each[0]), None):
                found[call] = call[1]
            elif rows := self._sliced(node, index):
                found[edge] = rows
            else:
                pending += node.next_functions
        return None if None in found.values() else sum(filter(None, found.values()))

    def _sliced(self, node: Any, index: int) -> int | None:
        """Returns the number of samples that a node cuts from a model's output."""
        if not node.name().startswith(("SliceBack", "SplitBack", "SplitWithSizesBack")):
            return None
        ((source, place),) = node.next_functions
        whole, part = source._input_metadata[place].shape, node._input_metadata[index].shape
        # If the second dimension has the same length, the first may be time.
        by_samples = whole[0] == self._samples > part[0] and self._samples not in whole[1:2]
        return part[0] if by_samples and not hasattr(source, "variable") else None


def _next_node() -> int:
    return torch._C._autograd._get_sequence_nr()
