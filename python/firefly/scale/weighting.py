"""Loss weights that turn the means of ranks and microbatches into the mean over the global batch.

The labels of a batch give each microbatch an expected count, and one all-reduce gives their total. If the loss shows
that it divided by another count, that count is used, and the gradients are corrected at the end of the step.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from .labels import count_labels, denominators
from .plan import PlanError
from .tree import count_samples, on_backward

__all__ = ["Totals", "Weighting", "Weights", "loss_in"]


@dataclass(frozen=True)
class Totals:
    """The result of a global batch."""

    loss: torch.Tensor
    correction: float
    """The factor that the gradients still need."""


class Weights:
    """The weights of this rank's microbatches in one global batch."""

    def __init__(self, expected: Sequence[float], total: float, divisor: int, observe: bool, correct: bool) -> None:
        """Prepares the weights.

        expected  the count of each microbatch
        total     the expected count of the global batch
        divisor   what the backend divides the summed gradients by
        observe   whether to read the counts from the losses
        correct   whether the gradients can be corrected afterwards; if not, unexpected counts are an error
        """
        self._expected, self._total, self._divisor = expected, total, divisor
        self._observe, self._correct = observe, correct
        # By index, because a pipeline repeats a microbatch to infer shapes.
        self._counts: dict[int, tuple[float, float]] = {}
        self._losses: dict[int, torch.Tensor] = {}

    def weight(self, index: int, observed: Sequence[float] = ()) -> float:
        """Returns the weight of a microbatch whose loss has the denominators `observed`."""
        counts = observed if observed and self._observe else [self._expected[index]]
        count, other = (max(counts), min(counts)) if self._correct else (self._expected[index], max(counts))
        self._counts[index] = count, other
        return count * self._divisor / self._total

    def weigh(self, index: int, loss: torch.Tensor) -> torch.Tensor:
        """Returns the weighted loss of a microbatch, to call `backward()` on."""
        weight = self.weight(index, denominators(loss) if self._observe else ())
        # The mean over no labels is NaN.
        self._losses[index] = loss.detach().double().reshape(()) * weight if weight else loss.new_zeros(()).double()
        return loss if weight == 1 else loss * weight

    def totals(self, device: torch.device, *groups: dist.ProcessGroup) -> Totals:
        """Sums over the ranks of `groups`. Raises on all of them if no weight makes the step equal to one process."""
        rows = [[0.0, 1.0, count, other, _square_ratio(other, count)] for count, other in self._counts.values()]
        columns = [math.fsum(column) for column in zip([0.0] * 5, *rows, strict=True)]
        sums = torch.tensor(columns, dtype=torch.float64, device=device)
        for loss in self._losses.values():
            sums[0] += loss
        for group in groups:
            if group.size() > 1:
                dist.all_reduce(sums, group=group)
        microbatches, count, other, squares = (float(each) for each in sums[1:])
        if microbatches:
            _require_labels(count)
        _require_proportional(count, other, squares)
        correction = self._total / count if count else 1.0
        return Totals(sums[0] * (correction / self._divisor), correction)


class Weighting:
    """Counts the labels of a run's batches, and weighs the backward passes of custom training loops."""

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group, self._device = group, device
        self.stated: Callable[[Any], Any] | None = None
        """The `weight=` of `Run.shard`."""
        self.shifted = False
        """Whether the model ignores the first label of each sequence."""
        self.batch: tuple[Any, int] | None = None
        """The current batch of `Run.batches`, and its number of samples."""
        self.microbatch: tuple[Weights, int] | None = None
        """With `reproducible`: the weights of the current batch, and the current microbatch's index in them."""
        self.weight = 1.0
        """The weight of the latest backward pass."""
        self._automatic = True
        self._factor: float | None = None
        self._arguments: tuple[Any, Any] = ((), {})

    def begin(self, batch: Any, samples: int, weight: float) -> None:
        """Starts a batch of `Run.batches`, whose weight by samples is `weight`."""
        self.batch, self.weight, self._factor = (batch, samples), weight, None

    def count(self, batch: Any, samples: int) -> float:
        """Returns the expected number of terms in a batch's mean loss."""
        if self.stated is None:
            labels = count_labels(batch, self.shifted)
            return samples if labels is None else labels
        # Sums of f32 values are exact in f64, and so independent of the number of ranks.
        count = float(torch.as_tensor(self.stated(batch)).float())
        if not 0 <= count < math.inf:
            raise ValueError(f"the `weight` function of run.shard returned {count}; it must return a count from 0 up")
        return count

    def weights(self, expected: Sequence[float], divisor: int, split: bool, correct: bool = True) -> Weights:
        """Returns the weights of microbatches with the `expected` counts. This is a collective.

        split  whether the global batch is computed in more than one piece
        """
        (total,) = self.sum([math.fsum(expected)])
        _require_labels(total)
        return Weights(expected, total, divisor, observe=split and self.stated is None, correct=correct)

    def sum(self, values: Sequence[float]) -> list[float]:
        """Sums `values` over the data-parallel ranks."""
        if self._group.size() == 1:
            return list(values)
        sums = torch.tensor(values, dtype=torch.float64, device=self._device)
        dist.all_reduce(sums, group=self._group)
        return [float(each) for each in sums]

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Turns off the weighting of backward passes, for callers that weigh the loss itself."""
        self._automatic = False
        try:
            yield
        finally:
            self._automatic = True

    @torch.compiler.disable
    def after_forward(self, module: Any, args: Any, kwargs: Any, output: Any) -> None:
        """A forward hook that prepares the weight for the backward pass of a custom loop."""
        if not self._automatic or not torch.is_grad_enabled():
            return
        self._factor, self._arguments = None, (args, kwargs)
        loss = loss_in(output)
        if self.stated is None and isinstance(loss, torch.Tensor) and loss.ndim == 0 and loss.requires_grad:
            observed = denominators(loss)
            if not observed and (labels := count_labels(kwargs, self.shifted)) is not None:
                observed = [labels]
            if observed:
                loss.register_hook(lambda gradient: self._weigh_loss(gradient, observed))
        # The weight's all-reduce must precede the other collectives of the backward pass on every rank.
        on_backward(output, lambda _: self.factor())

    def backward(self, loss: torch.Tensor) -> None:
        """Runs the weighted backward pass of a loss that may have been computed outside the model."""
        weight = self._weight(denominators(loss))
        with self.suspended():
            (loss * weight).backward()

    def factor(self) -> float:
        """Returns the factor for the parameter gradients of the current backward pass."""
        if not self._automatic:
            return 1.0
        if self._factor is None:
            self._factor = self._weight(())
        return self._factor

    def _weigh_loss(self, gradient: torch.Tensor, observed: Sequence[float]) -> torch.Tensor:
        if not self._automatic:
            return gradient
        self._factor = 1.0
        return gradient * self._weight(observed)

    def _weight(self, observed: Sequence[float]) -> float:
        if self.microbatch is not None:
            weights, index = self.microbatch
            # A negative index is a repeated microbatch, whose gradients are discarded.
            self.weight = weights.weight(index, observed) if index >= 0 else 1.0
            return self.weight
        counts = observed or [self._expected()]
        count, other = max(counts), min(counts)
        total, others, squares = self.sum([count, other, _square_ratio(other, count)])
        _require_labels(total)
        _require_proportional(total, others, squares)
        self.weight = count * self._group.size() / total
        return self.weight

    def _expected(self) -> float:
        if self.batch is not None:
            return self.count(*self.batch)
        # The batch comes from the caller's own loader, so only the model's arguments are known.
        args, kwargs = self._arguments
        if self.stated is not None:
            return self.count(kwargs or (args[0] if len(args) == 1 else args), 0)
        return self.count(kwargs, count_samples(self._arguments))


def loss_in(output: Any) -> Any:
    """Returns the `loss` attribute or item of a model's output, or the output itself."""
    if isinstance(output, dict) and "loss" in output:
        return output["loss"]
    return getattr(output, "loss", output)


def _square_ratio(other: float, count: float) -> float:
    return other * other / count if count else math.inf if other else 0.0


def _require_labels(total: float) -> None:
    if not total:
        raise ValueError(
            "cannot train on this batch: it has no label on any rank, so its mean loss is undefined. "
            "No step was taken; remove samples whose labels are all ignored"
        )


def _require_proportional(count: float, other: float, squares: float) -> None:
    """By the Cauchy-Schwarz inequality, the two sides are equal only if all microbatches have one ratio of counts."""
    if not math.isclose(squares * count, other * other, rel_tol=1e-6):
        raise PlanError(
            "the loss cannot be divided among ranks or microbatches: its means are over label counts that no single "
            "weight fits. Pass `weight=` to run.shard to state what a batch counts"
        )
