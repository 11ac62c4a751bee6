"""The checks of what a custom loop does between its first backward pass and its first optimizer step."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from .graph import number
from .plan import PlanError
from .terms import Size, Term
from .tree import local, tensors

__all__ = ["Accumulation"]


class Accumulation:
    """Finds loops whose scale depends on the number of samples of one rank, although no single loss shows that."""

    def __init__(self) -> None:
        # For each mean over a chunk of the current batch, its factors.
        self._chunks: dict[str, list[float]] = {}
        self._counts = Counter[str]()
        self._magnitude = 0.0
        self._stepped = False

    def begin_batch(self) -> bool:
        """Returns whether the checks go on. They end with the batch of the first optimizer step."""
        self._require_whole()
        self._chunks = {}
        return not self._stepped

    def before_backward(self, terms: Sequence[Term], size: Size, arguments: Any) -> None:
        """Takes the terms that depend on the samples, and the arguments of the model's latest call."""
        shape = next((each.shape for each in tensors(arguments) if each.ndim), (size.samples,))
        if size.samples not in shape and shape[0] < size.samples:
            if self._stepped and any(term.name in self._chunks for term in terms):
                raise PlanError(
                    "the loop takes an optimizer step for each chunk of a batch, but each rank divides only its own part, "
                    "so the run would differ from one process. Give run.batches the size of one step, or pass "
                    "`exact=False` to run.shard"
                )
            for name, factor in {term.name: term.numbers for term in terms if term.count is not None}.items():
                self._chunks.setdefault(name, []).append(factor)
        if terms and all(term.count is None for term in terms):
            self._counts.update(samples=size.samples, labels=round(size.labels))

    def after_backward(self, params: Iterable[torch.Tensor]) -> None:
        self._magnitude = _magnitude(params) if self._counts else 0.0

    def before_step(self, params: Iterable[torch.Tensor]) -> None:
        self._require_whole()
        counts, self._counts, self._stepped = self._counts, Counter(), True
        now = _magnitude(params) if counts else 0.0
        if now and any(
            count > 1 and math.isclose(now * count, self._magnitude, rel_tol=1e-4) for count in counts.values()
        ):
            raise PlanError(
                "the loop divides the gradients of a sum by this rank's number of samples or labels, but they are already "
                "the sum over all ranks. No step was taken. Use a mean as the loss. If the divisor is the same for any "
                'number of samples, pass `reduction="sum"` to run.shard'
            )

    def _require_whole(self) -> None:
        """The chunks' means add up to the batch's mean if their factors add up to 1."""
        for name, factors in self._chunks.items():
            if len(factors) > 1 and not math.isclose(sum(factors), 1, rel_tol=1e-4):
                raise PlanError(
                    f"cannot tell whether the loss ({name}) is a mean or a sum: the loop adds up {len(factors)} chunks of "
                    "a batch, and may have more of them in one process. Use run.step with `microbatch=` in the plan "
                    'instead. Or pass `reduction="sum"` to run.shard if the chunks have a fixed size, and '
                    '`reduction="mean"` if their number is fixed'
                )


def _magnitude(params: Iterable[torch.Tensor]) -> float:
    return math.fsum(number(local(param.grad).abs().sum()) for param in params if param.grad is not None)
