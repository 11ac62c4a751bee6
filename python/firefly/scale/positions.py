"""The checks that a loop treats its samples alike, whatever their position in the batch.

Each rank counts its own samples, so the first half on the ranks is not the first half in one process.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from .graph import constant_factor, first_dimension
from .terms import Kind, Term
from .tree import local

__all__ = ["Observed", "Parts", "RepeatedWeights"]

# A mask with two values can repeat by chance, but not in so many batches.
_MASK_REPEATS = 20


class Parts:
    """The parts of one batch that the terms of its losses cover."""

    def __init__(self, samples: int) -> None:
        self._samples, self._began = samples, 0
        # For each call of a model, the sequence numbers of its nodes, and its number of samples if it got a part.
        self._calls: list[tuple[range, int | None]] = []
        self._rows: int | None = None
        # For each term, the number of samples in each of its parts, and the weight of one of them.
        self._found: dict[str, list[tuple[int, float]]] = {}
        self._operations: set[str] = set()

    def take_operations(self) -> frozenset[str]:
        """Returns the loop's operations in the terms since the last call, without the marks on the model's outputs."""
        operations, self._operations = self._operations, set()
        return frozenset(name for name in operations if not name.startswith("_"))

    def enter_model(self, rows: int | None) -> None:
        self._began, self._rows = _next_node(), rows

    def leave_model(self) -> None:
        self._calls.append((range(self._began, _next_node()), self._rows))

    def add(self, terms: Iterable[Term]) -> list[torch.Tensor]:
        """Takes the terms of a backward pass. Returns the tensors by which the loop multiplies each sample."""
        factors: list[torch.Tensor] = []
        for term in terms:
            if term.kind is not Kind.CONSTANT and (rows := self._rows_of(term.node, factors)):
                count = 1 if term.kind is Kind.SUM else rows if term.count is None else term.count
                self._found.setdefault(term.name, []).append((rows, term.numbers / count if count else math.nan))
        return factors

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

    def _rows_of(self, root: Any, factors: list[torch.Tensor]) -> int | None:
        """Returns the number of samples that a term covers, or None if it takes the whole batch. Adds to `factors`."""
        found: dict[Any, int | None] = {}
        pending, seen = [(root, 0)], set()
        while pending:
            edge = node, index = pending.pop()
            if node is None or edge in seen:
                continue
            seen.add(edge)
            if call := self._call_of(node):
                found[call] = call[1]
            elif rows := self._sliced(node, index):
                found[edge] = rows
            else:
                self._operations.add(node.name())
                factors += self._factors(node)
                pending += node.next_functions
        return None if None in found.values() else sum(filter(None, found.values()))

    def _call_of(self, node: Any) -> tuple[range, int | None] | None:
        return next((each for each in self._calls if node._sequence_nr() in each[0]), None)

    def _sliced(self, node: Any, index: int) -> int | None:
        """Returns the number of samples that a node cuts from a model's output."""
        if not node.name().startswith(("SliceBack", "SplitBack", "SplitWithSizesBack")):
            return None
        rows = node._input_metadata[index].shape[0]
        if rows >= self._samples or not (shape := self._shape_by_samples(node)):
            return None
        # If the second dimension has the same length, the first may be time, which a loss shifts by one.
        return None if shape[1:2] == (self._samples,) and rows == self._samples - 1 else rows

    def _factors(self, node: Any) -> list[torch.Tensor]:
        factor = constant_factor(node)
        fits = isinstance(factor, torch.Tensor) and factor.shape[:1] == (self._samples,)
        shape = self._shape_by_samples(node) if fits else ()
        return [factor] if fits and len(shape) == factor.ndim and self._samples not in shape[1:2] else []

    def _shape_by_samples(self, node: Any) -> tuple[int, ...]:
        """Returns the shape of a node's input if that has a row for each sample."""
        source, place = next(edge for edge in node.next_functions if edge[0])
        shape = tuple(source._input_metadata[place].shape)
        if shape[:1] != (self._samples,) or hasattr(source, "variable"):
            return ()
        # The number of classes or tasks may equal that of the samples, above all in an epoch's last batch.
        while source and not self._call_of(source):
            if source.name().startswith("Stack") or first_dimension(source, "Mean", "Sum", "Select", "Unbind"):
                return ()
            source = next((each for each, _ in source.next_functions if each), None)
        return shape


class Observed(NamedTuple):
    """A checksum for each row of some tensors, without the tensors whose rows are all equal."""

    weights: set[tuple[float, ...]]
    batch: set[tuple[float, ...]]

    @staticmethod
    def sums(tensors: Iterable[torch.Tensor]) -> set[tuple[float, ...]]:
        dense = (local(each).detach() for each in tensors if each.layout == torch.strided and not each.is_nested)
        matrices = (each.reshape(len(each), -1) for each in dense if each.numel() and not each.is_complex())
        sums = ((each * torch.linspace(1, 2, each.shape[1], device=each.device)).sum(1).tolist() for each in matrices)
        return {tuple(each) for each in sums if len(set(each)) > 1}


class RepeatedWeights:
    """Finds weights that stay in their rows although all the samples change. They depend only on the position."""

    def __init__(self) -> None:
        self._repeats: dict[tuple[float, ...], int] = {}
        self._batch: set[tuple[float, ...]] = set()

    def problem(self, observed: Observed) -> str | None:
        """Takes the next batch, or the next rank's part of one."""
        # Labels in the same order explain why the weights of their classes repeat.
        earlier = self._repeats if observed.batch and self._batch.isdisjoint(observed.batch) else {}
        self._repeats, self._batch = {each: earlier.get(each, -1) + 1 for each in observed.weights}, observed.batch
        for weights, repeats in self._repeats.items():
            if repeats >= (1 if len(set(weights)) > max(2, len(weights) / 2) else _MASK_REPEATS):
                return "the loss weighs the samples by their position in the batch"
        return None


def _next_node() -> int:
    return torch._C._autograd._get_sequence_nr()
