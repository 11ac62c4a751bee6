"""Loss weights that turn the losses of ranks and microbatches into the loss of the global batch.

The labels of a batch give each microbatch an expected count, and one all-reduce gives their total. If the loss shows
that it divided by another count, that count is used, and the gradients are corrected at the end of the step. If no one
weight fits all terms of the loss, the step is computed again with a weight for each term.
"""

import math
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial, wraps
from itertools import chain
from typing import Any, ClassVar, NamedTuple

import torch
import torch.distributed as dist

from .accumulation import Accumulation
from .coupling import Outputs
from .graph import number, walk
from .labels import count_labels
from .mixing import Mixing
from .plan import PlanError
from .positions import RepeatedWeights
from .rules import SAME_NOISE, Rules, not_equal
from .terms import Kind, Scalars, Size, Term
from .tree import count_samples, in_backward
from .watch import explained_backward
from .world import gather, is_dry_run

__all__ = ["TermWeights", "Totals", "Weighting", "Weights", "loss_in", "no_single_weight"]

# A custom loop's losses are examined until each optimizer has taken a step, but in at most so many backward passes.
_MAX_EXAMINED = 16


class Count(NamedTuple):
    """The count of a term that depends on the samples, and what identifies the term in other parts of the batch."""

    value: float | None
    """A sum has none."""
    identity: tuple[str, int | None] | None
    """None if every part must have the term."""
    selected: bool
    ambiguous: bool


Counts = list[Count]


@dataclass(frozen=True)
class Totals:
    """The result of a global batch."""

    loss: torch.Tensor
    correction: float
    """The factor that the gradients still need."""


class Weights:
    """The weights of this rank's microbatches in one global batch, with one weight for each."""

    def __init__(self, rules: Rules | None, sizes: Sequence[Size], total: float, divisor: int, correct: bool) -> None:
        """Prepares the weights.

        rules    None if the global batch is computed in one piece
        total    the expected count of the global batch
        divisor  what the backend divides the summed gradients by
        correct  whether the gradients can be corrected afterwards; if not, unexpected counts are an error
        """
        self.rules, self.sizes, self.divisor, self._total, self._correct = rules, sizes, divisor, total, correct
        # By index, because a pipeline repeats a microbatch to infer shapes.
        self.pieces: dict[int, tuple[Counts, torch.Tensor | None]] = {}
        self._rows: dict[int, list[float]] = {}
        self._losses: dict[int, torch.Tensor] = {}
        self._statistics: torch.Tensor | None = None

    def global_sum(self, statistics: torch.Tensor) -> torch.Tensor:
        """Takes statistics that the loss needs of the global batch. Until they are known, the microbatch's stand in."""
        self._statistics = statistics.cpu() if self.rules else None
        return statistics

    def weight(self, index: int, terms: Sequence[Term]) -> float:
        """Returns the weight of a microbatch whose loss has these terms."""
        row = _summary(terms, None if self._correct else self.sizes[index].labels, self._statistics is not None)
        self._rows[index], self.pieces[index], self._statistics = row, (_counts(terms), self._statistics), None
        return self.divisor if _has_sum(terms) else row[0] * self.divisor / self._total

    def weigh(self, index: int, loss: torch.Tensor) -> torch.Tensor:
        """Returns the weighted loss of a microbatch, to call `backward()` on."""
        size = self.sizes[index]
        terms = self.rules.terms(loss, size) if self.rules and loss.grad_fn else [Term(None, Kind.LABELS, size.labels)]
        weight = self.weight(index, terms)
        # The mean over no labels is NaN.
        self._losses[index] = loss.detach().double().reshape(()) * weight if weight else loss.new_zeros(()).double()
        return loss if weight == 1 else loss * weight

    def totals(self, device: torch.device, *groups: dist.ProcessGroup) -> Totals | None:
        """Sums over the ranks of `groups`. Returns None on all of them if the terms need separate weights."""
        columns = [math.fsum(column) for column in zip([0.0] * len(_summary([])), *self._rows.values(), strict=True)]
        sums = torch.tensor([0.0, *columns], dtype=torch.float64, device=device)
        for loss in self._losses.values():
            sums[0] += loss
        _reduce(sums, groups)
        row = [self._total, *columns[1:]] if is_dry_run() else sums[1:].tolist()
        if not _one_weight_fits(row):
            return None
        correction = self._total / row[0] if row[0] else 1.0
        return Totals(sums[0] * (correction / self.divisor), correction)


class TermWeights:
    """Like `Weights`, with one weight for each term of each microbatch."""

    def __init__(self, counted: Weights, group: dist.ProcessGroup, single: bool) -> None:
        """Takes the counts of a first pass. That is not needed if each rank has a `single` microbatch."""
        self._counted, self._group = counted, group
        pieces = [] if single else [each for theirs in gather([*counted.pieces.values()], group) for each in theirs]
        self._everyone = [counts for counts, _ in pieces]
        self._statistics = [statistics for _, statistics in pieces if statistics is not None]
        self._single, self._scalars = single, Scalars()
        self._losses: dict[int, tuple[float, torch.Tensor, dict[Any, tuple[float, torch.Tensor, Any]]]] = {}

    @contextmanager
    def recording(self, outer: Callable[[], Any]) -> Iterator[None]:
        """The context of the forward passes, which records the values of the terms for the reported loss."""
        self._scalars = Scalars()
        with outer(), self._scalars:
            yield

    def global_sum(self, statistics: torch.Tensor) -> torch.Tensor:
        if self._single:
            return _reduce(statistics.clone(), [self._group])
        return torch.stack(self._statistics).sum(0).to(statistics.device)

    def weigh(self, index: int, loss: torch.Tensor) -> torch.Tensor:
        rules, divisor, values = self._counted.rules, self._counted.divisor, self._scalars.values
        if rules is None or not loss.grad_fn:
            return loss
        self._scalars.record(loss)
        terms = rules.terms(loss, self._counted.sizes[index], values)
        everyone = gather(_counts(terms), self._group) if self._single else self._everyone
        # Every microbatch has the constant terms, so each contributes an equal share of them.
        share, parts = divisor / len(everyone), dict[Any, tuple[float, torch.Tensor, Any]]()
        self._losses[index] = share, loss.detach(), parts
        weighted = _term_weights(terms, everyone, divisor)
        for term, weight in weighted:
            keep = partial(_keep_part, parts, term.owner, weight, values[term.owner])
            if term.owner not in parts:
                parts[term.owner] = weight, values[term.owner], 0.0
                term.owner.register_prehook(keep)
        for node, weight in _by_node(weighted).items():
            node.register_prehook(partial(_scale, weight / share))
        return loss * share

    def totals(self, device: torch.device, *groups: dist.ProcessGroup) -> Totals:
        total = 0.0
        for share, loss, parts in self._losses.values():
            terms = [(weight, number(value) * number(gradient) / share) for weight, value, gradient in parts.values()]
            rest = number(loss) - sum(value for _, value in terms)
            # A term without labels is NaN, and has no weight.
            total += sum(weight * value for weight, value in terms if weight) + (
                0 if math.isnan(rest) else share * rest
            )
        return Totals(
            _reduce(torch.tensor(total, dtype=torch.float64, device=device), groups) / self._counted.divisor, 1.0
        )


class Weighting:
    """Counts the labels of a run's batches, and weighs the backward passes of custom training loops."""

    _instances: ClassVar["weakref.WeakSet[Weighting]"] = weakref.WeakSet()
    automatic = True
    """False while firefly.scale itself runs a model, and weighs its loss."""

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group, self._device, self._is_dry_run = group, device, is_dry_run()
        self.rules = Rules()
        self.stated: Callable[[Any], Any] | None = None
        """The `weight=` of `Run.shard`."""
        self.shifted = False
        """Whether the model ignores the first label of each sequence."""
        self.batch: tuple[Any, int] | None = None
        """The current batch of `Run.batches`, and its number of samples."""
        self.collate: Callable[[int], tuple[list[Any], Callable[[list[Any]], Any]]] | None = None
        """If that loop has a collator: returns so many samples of its data set, and the collator."""
        self.microbatch: tuple[Weights, int] | None = None
        """With `reproducible`: the weights of the current batch, and the current microbatch's index in them."""
        self.weight = 1.0
        """The weight of the latest backward pass."""
        self.examined = 0
        """The number of backward passes whose losses were examined for terms that couple samples."""
        self._parameters: set[torch.Tensor] = set()
        self._current: Any = None
        self._arguments: tuple[Any, Any] = ((), {})
        self._outputs = Outputs()
        self.mixing: Mixing | None = None
        """Follows the current batch of training."""
        self._effects: dict[Any, Any] = {}
        self._repeated_weights, self._compared = RepeatedWeights(), False
        self._accumulation: Accumulation | None = Accumulation()

    def watch(self, param: torch.Tensor) -> None:
        """Weighs every backward pass that reaches `param`."""
        if not hasattr(torch.autograd.backward, "weighted"):
            torch.autograd.backward = _weighted_backward(torch.autograd.backward)
        self._instances.add(self)
        self._parameters.add(param)

    def begin(self, batch: Any, samples: int, weight: float) -> None:
        """Starts a batch of `Run.batches`, whose weight by samples is `weight`."""
        self.batch, self.weight = (batch, samples), weight
        if self._accumulation and not self._accumulation.begin_batch():
            self._accumulation = None

    def before_step(self) -> None:
        if self._accumulation:
            self._accumulation.before_step(self._parameters)

    @contextmanager
    def following(self, batch: Any, samples: int) -> Iterator[None]:
        """The context of the loop's body, if a global batch for training is divided before the loop sees it."""
        if not self.rules.exact or self._is_dry_run:
            yield
            return
        thorough = self._examines() or self._outputs.wants_marks
        mixing = self.mixing = Mixing(batch, samples, self._effects, not self._compared, thorough)
        try:
            yield
            if mixing.parts and (problem := mixing.parts.problem(not self.rules.unstated)):
                raise not_equal(problem)
            if problem := self._repeated_weights.problem(mixing.observed()):
                raise not_equal(problem)
        finally:
            self.mixing = None
            mixing.close()

    def require_unmixed(self, losses: Sequence[torch.Tensor] = ()) -> None:
        """Raises if the loop has mixed samples. The first call is a collective, and later only that rank raises."""
        problem = self.mixing and self.mixing.problem(losses, self.rules.stated)
        if self.mixing and not self._compared:
            self._compared = True
            mine = problem, self.mixing.noise, self.mixing.observed()
            problems, noise, observed = zip(*gather(mine, self._group), strict=True)
            problems += tuple(map(RepeatedWeights().problem, observed))
            problem, self.mixing.noise = next(filter(None, problems), None), None
            # At least half of the ranks have the same number of samples.
            if not problem and max(Counter(chain(*noise)).values(), default=0) >= max(2, len(noise) / 2):
                problem = SAME_NOISE
        if problem:
            raise not_equal(problem)

    def size(self, batch: Any, samples: int) -> Size:
        """Returns a batch's number of samples, and the expected count of its mean loss."""
        if self.stated is None:
            labels = count_labels(batch, self.shifted)
            return Size(samples, samples if labels is None else labels, self._group.size())
        # Sums of f32 values are exact in f64, and so independent of the number of ranks.
        count = float(torch.as_tensor(self.stated(batch)).float())
        if not 0 <= count < math.inf:
            raise ValueError(f"the `weight` function of run.shard returned {count}; it must return a count from 0 up")
        return Size(samples, count, self._group.size())

    def call_size(self, arguments: tuple[Any, Any], samples: int) -> Size:
        """Like `size`, if only the model's arguments are known."""
        args, kwargs = arguments
        return self.size(kwargs or (args[0] if len(args) == 1 else args), samples)

    def weights(self, sizes: Sequence[Size], divisor: int, split: bool, correct: bool = True) -> Weights:
        """Returns the weights of microbatches. This is a collective.

        split  whether the global batch is computed in more than one piece
        """
        (total,) = self.sum([math.fsum(size.labels for size in sizes)])
        _require_labels(total)
        return Weights(self.rules if split else None, sizes, total, divisor, correct)

    def sum(self, values: Sequence[float]) -> list[float]:
        """Sums `values` over the data-parallel ranks."""
        if self._group.size() == 1:
            return list(values)
        sums = _reduce(torch.tensor(values, dtype=torch.float64, device=self._device), [self._group])
        return list(values) if self._is_dry_run else sums.tolist()

    def global_sum(self, statistics: torch.Tensor) -> torch.Tensor:
        """Sums, during a forward pass, statistics that the loss needs of the global batch."""
        if weights := self._current or (self.microbatch and self.microbatch[0]):
            return weights.global_sum(statistics)
        return _reduce(statistics.clone(), [self._group])

    @contextmanager
    def suspended(self, weights: Any) -> Iterator[None]:
        """Turns off the weighting of backward passes, for callers that apply `weights` themselves."""
        Weighting.automatic, self._current = False, weights
        try:
            yield
        finally:
            Weighting.automatic, self._current = True, None

    def stop_examining(self) -> None:
        self.examined = _MAX_EXAMINED
        self._outputs.clear()

    @torch.compiler.disable
    def after_forward(self, module: Any, args: Any, kwargs: Any, output: Any) -> Any:
        """A forward hook that prepares the backward pass of a custom loop."""
        if not self.automatic:
            return None
        if torch.is_grad_enabled():
            self._arguments = args, kwargs
            if self._examines() or self._outputs.wants_marks:
                output = self._outputs.mark((args, kwargs), output)
        if self.mixing:
            # Compiled code rounds differently, so a reproducible run must use it in every step.
            self.mixing.leave_model(output, eager=self._examines() and self.rules.unstated and not self.microbatch)
        return output

    def _examines(self) -> bool:
        return self.examined < _MAX_EXAMINED and not self._is_dry_run

    @contextmanager
    def weighted(self, losses: Sequence[torch.Tensor]) -> Iterator[None]:
        """Weighs the terms of `losses` for one backward pass. This is a collective, except with `reproducible`."""
        if mixing := self.mixing:
            mixing.pause()
        if self.batch is None:
            size = self.call_size(self._arguments, count_samples(self._arguments))
        elif self.stated or (labels := count_labels(self._arguments[1], self.shifted)) is None:
            size = self.size(*self.batch)
        else:
            size = Size(self.batch[1], labels, self._group.size())
        if examines := self._examines():
            problem = self._outputs.coupling(losses, size.samples) if self.rules.exact else None
            self.examined += 1
            # The ranks of a reproducible run have different numbers of microbatches.
            if self.microbatch is not None or not self._examines():
                self.stop_examining()
            self.rules.compare(losses, size, problem, self._group)
        else:
            size = replace(size, settled=True)
        terms: list[Term] = []
        for loss in losses:
            found, known = self.rules.find(loss, size), len(self.rules.kinds)
            terms += self.rules.resolve(found, size)
            if mixing:
                # A newly classified sum takes in its divisor, and the next chunks will show it so.
                mixing.add(found if len(self.rules.kinds) == known else self.rules.find(loss, size))
        # The errors about terms come first, because they give more specific advice.
        self.require_unmixed(losses)
        if mixing and mixing.parts:
            operations = mixing.parts.take_operations()
            if examines:
                self._outputs.note_examined(operations)
            elif problem := self._outputs.later_coupling(operations, losses, size.samples):
                raise not_equal(problem)
        if examines and self.batch is None:
            self.rules.require_distinct(self._arguments, self._group)
        if watched := self._accumulation if self.rules.unstated and self.batch and not self.microbatch else None:
            varying = [term for term in terms if term.kind is not Kind.CONSTANT]
            watched.before_backward(varying, size, self._arguments)
        weighted = self._weigh(terms, losses)
        self.weight = next((weight for _, weight in weighted), 0.0)
        with ExitStack() as hooks:
            for node, weight in _by_node(weighted).items():
                if weight != 1:
                    hooks.enter_context(node.register_prehook(partial(_scale, weight)))
            yield
        if watched:
            watched.after_backward(self._parameters)
        if mixing:
            mixing.resume()

    def _weigh(self, terms: list[Term], losses: Sequence[torch.Tensor]) -> list[tuple[Term, float]]:
        varying = [term for term in terms if term.kind is not Kind.CONSTANT]
        if self.microbatch is not None:
            weights, index = self.microbatch
            # A negative index is a repeated microbatch, whose gradients are discarded.
            weight = weights.weight(index, varying if _has_sum(terms) else terms) if index >= 0 else 1.0
            # Each microbatch counts once in the average, which is right for the constants beside a sum.
            scaled = varying if _has_sum(terms) else [Term(loss.grad_fn, Kind.MEAN) for loss in losses]
            return [(term, weight) for term in scaled]
        ranks, mine = self._group.size(), _summary(varying)
        width = max((term.width for term in varying if term.kind is Kind.MEAN and not term.selected), default=0)
        *row, parts, widths, squares = self.sum([*mine, bool(width), width, width * width])
        if self.rules.exact and self.batch and not math.isclose(parts * squares, widths * widths, rel_tol=1e-12):
            raise not_equal("the loss is a mean that includes padding, and the ranks pad differently")
        if not _one_weight_fits(row):
            return _term_weights(varying, gather(_counts(terms), self._group), ranks)
        return [(term, ranks if term.count is None else mine[0] * ranks / row[0]) for term in varying]


def _weighted_backward(backward: Callable[..., None]) -> Callable[..., None]:
    """Wraps `torch.autograd.backward`. No hook can see a loss that is computed outside the model before it is used."""

    @wraps(backward)
    def weighted(tensors: Any, *args: Any, **kwargs: Any) -> None:
        owner = None
        if Weighting.automatic and not in_backward():
            given = tensors if isinstance(tensors, list | tuple) else [tensors]
            losses = [each for each in given if isinstance(each, torch.Tensor) and each.grad_fn]
            leaves = (node.variable for node in walk(loss.grad_fn for loss in losses) if hasattr(node, "variable"))
            runs = list(Weighting._instances)
            owner = next((run for leaf in leaves for run in runs if leaf in run._parameters), None) if runs else None
        with owner.weighted(losses) if owner else nullcontext(), explained_backward(tensors):
            backward(tensors, *args, **kwargs)

    vars(weighted)["weighted"] = True
    return weighted


def loss_in(output: Any) -> Any:
    """Returns the `loss` attribute or item of a model's output, or the output itself."""
    if isinstance(output, dict) and "loss" in output:
        return output["loss"]
    return getattr(output, "loss", output)


def no_single_weight(obstacle: str) -> PlanError:
    return PlanError(
        f"the loss cannot be divided among ranks or microbatches: {obstacle} rules out a weight for each of its terms, and "
        "no single weight fits. Pass `weight=` to run.shard to state what a batch counts, and `exact=False` to accept that "
        "the result depends on the plan"
    )


def _counts(terms: Sequence[Term]) -> Counts:
    return [
        Count(term.count, None, False, False)
        if term.kind is Kind.LABELS
        else Count(term.count, term.identity, term.selected, term.ambiguous)
        for term in terms
        if term.kind is not Kind.CONSTANT
    ]


def _has_sum(terms: Sequence[Term]) -> bool:
    return any(count.value is None for count in _counts(terms))


def _keys(counts: Counts, by_head: bool = False) -> list[tuple[Any, int]]:
    """Returns a key for each term: its identity if that counts, and its place among the terms with that identity."""
    names = [count.identity if by_head or count.selected else None for count in counts]
    return [(name, names[:at].count(name)) for at, name in enumerate(names)]


def _summary(terms: Sequence[Term], expected: float | None = None, statistics: bool = False) -> list[float]:
    """Returns a microbatch's count, and numbers whose sums show whether one weight fits all its terms."""
    counts = _counts(terms)
    means = [count.value for count in counts if count.value is not None]
    count = max(means, default=0.0) if expected is None or not means else expected
    # Irrational factors keep the deviations of different terms from cancelling.
    factors = [math.sqrt(at + 1) for at in range(len(means))]
    other = math.fsum(mean * factor for mean, factor in zip(means, factors, strict=True)) / (math.fsum(factors) or 1)
    # Parts with other tasks must differ, even if their counts are equal.
    other *= 1 + zlib.crc32(repr([each.identity for each in counts if each.selected and each.value]).encode()) / 2**32
    own = sum(term.kind is Kind.MEAN for term in terms) if count else 0
    square = other * other / count if count else math.inf if other else 0.0
    square = math.inf if any(each.ambiguous for each in counts) else square
    summed, constant = len(means) < len(counts), len(counts) < len(terms)
    return [count, other, square, bool(count), own, own * own, bool(means), summed, constant, statistics]


def _one_weight_fits(row: Sequence[float]) -> bool:
    """Takes the sum of all microbatches' summaries."""
    count, other, squares, pieces, own, own_squares, means, sums, constants, statistics = row
    if means and not sums and not count and not is_dry_run():
        _require_labels(count)
    # By the Cauchy-Schwarz inequality, the two sides are equal only if all microbatches have the same ratio.
    alike = math.isclose(squares * count, other * other, rel_tol=1e-10) and own_squares * pieces == own * own
    return (alike and not statistics and not (sums and (means or constants))) or is_dry_run()


def _term_weights(terms: Sequence[Term], everyone: Sequence[Counts], divisor: int) -> list[tuple[Term, float]]:
    """Returns the weight of each term that depends on the samples. `everyone` has the counts of all microbatches."""
    # The nearest parameter may change with the samples, as with experts. A part with all terms shows that it has not.
    heads = [set(_keys(counts, by_head=True)) for counts in everyone]
    by_head = max(map(len, heads)) == len(set().union(*heads))
    parts = [dict(zip(_keys(counts, by_head), counts, strict=True)) for counts in everyone if counts]
    numbers = [Counter(name for name, _ in part) for part in parts]
    if any(count.ambiguous for counts in everyone for count in counts) or any(
        len({each[name] for each in numbers if not name or name in each}) > 1 for name in set().union(*numbers)
    ):
        raise no_single_weight(
            "a term that only some parts of the batch have (compute it in every part, as in "
            "`(losses * mask).sum() / mask.sum().clamp(min=1)`)"
        )
    totals = [
        math.fsum(part[key].value or 0 for part in parts if key in part) for key in _keys(_counts(terms), by_head)
    ]
    varying = (term for term in terms if term.kind is not Kind.CONSTANT)
    return [
        (term, divisor if term.count is None else term.count * divisor / (total or 1))
        for term, total in zip(varying, totals, strict=True)
    ]


def _by_node(weighted: Sequence[tuple[Term, float]]) -> dict[Any, float]:
    """Returns the nodes whose gradients take the terms' weights."""
    weights: dict[Any, float] = {}
    for term, weight in weighted:
        if not math.isclose(weights.setdefault(term.product or term.node, weight), weight):
            raise no_single_weight("a learned factor of several terms")
    return weights


def _keep_part(parts: dict[Any, Any], owner: Any, weight: float, value: torch.Tensor, gradients: Any) -> None:
    """The gradient of a term is its coefficient in the loss."""
    parts[owner] = weight, value, next(each for each in gradients if each is not None).detach()


def _scale(weight: float, gradients: Any) -> Any:
    return tuple(each if each is None else each * weight for each in gradients)


def _reduce(tensor: torch.Tensor, groups: Sequence[dist.ProcessGroup]) -> torch.Tensor:
    for group in groups:
        if group.size() > 1:
            dist.all_reduce(tensor, group=group)
    return tensor


def _require_labels(total: float) -> None:
    if not total:
        raise ValueError(
            "cannot train on this batch: it has no label on any rank, so its mean loss is undefined. "
            "No step was taken; remove samples whose labels are all ignored"
        )
