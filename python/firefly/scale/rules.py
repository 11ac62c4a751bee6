"""The decision how each term of a run's loss adds up over ranks and microbatches, or why it does not."""

from collections.abc import Container, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from .plan import PlanError
from .terms import Kind, Size, Term, find_terms, inputs_of
from .world import gather

__all__ = ["Rules", "not_equal"]


def not_equal(cause: str) -> PlanError:
    """Returns the error for a script whose result depends on how its batches are divided."""
    return PlanError(
        f"the batch cannot be divided among ranks or microbatches, because {cause}. The run would differ from one "
        "process. To compute each part on its own, as DDP does, pass `exact=False` to run.shard"
    )


class Rules:
    """Classifies the terms of losses. A term keeps the kind that it first had."""

    def __init__(self) -> None:
        self.exact, self.stated = True, False
        """The `exact=` of `Run.shard`, and whether it was given `weight=`."""
        self.reduction: str | None = None
        self.kinds: dict[str, Kind] = {}
        self.compiled: Kind | None = None
        """The kind of the model's whole loss, for compiled code, whose graph shows no terms."""
        # The divisors that the graph alone has taken for a constant or for the number of samples.
        self._constants: dict[str, float | None] = {}
        self._samples: dict[str, float] = {}

    def terms(self, loss: torch.Tensor, size: Size, known: Container[Any] = ()) -> list[Term]:
        """Returns the terms of a loss. They are sums, constants, or means with a count."""
        return [self._resolve(term, size) for term in self._find(loss, size, known)]

    def compare(
        self, losses: Sequence[torch.Tensor], size: Size, problem: str | None, group: dist.ProcessGroup
    ) -> None:
        """Classifies new terms with what all ranks see. Raises on all ranks if one of them has a `problem`."""
        terms = [term for loss in losses for term in self._find(loss, size) if term.kind is not Kind.CONSTANT]
        mine = {term.name: _observe(term, size, len(terms)) for term in terms if term.name not in self.kinds}
        everyone = gather((mine, problem), group)
        for name in {name for theirs, _ in everyone for name in theirs}:
            rows = [theirs[name] for theirs, _ in everyone if name in theirs]
            kinds, counts, factors, shapes = (set(column) for column in zip(*rows, strict=True))
            if len(shapes - {None}) > 1 and self.exact and not self.stated:
                raise not_equal(f"the loss ({name}) is a mean that includes padding, and the ranks pad differently")
            if len(factors) > 1 and kinds == {Kind.MEAN}:
                # The script weighs the term itself, as by a task's share of the samples.
                self.kinds[name] = Kind.SAMPLES
            elif len(counts - {None}) > 1:
                self.kinds[name] = Kind.MEAN
            elif len(kinds) > 1 or Kind.UNCLEAR in kinds:
                self.kinds[name] = Kind.UNCLEAR
        if problem := next((theirs for _, theirs in everyone if theirs), None):
            raise not_equal(problem)

    def require_separable(self) -> None:
        """Raises if a trial has found a term that couples samples."""
        if name := next((name for name, kind in self.kinds.items() if kind is Kind.COUPLED), None):
            raise _coupled(name)

    def _find(self, loss: torch.Tensor, size: Size, known: Container[Any] = ()) -> list[Term]:
        if loss.numel() > 1:
            return [Term(loss.grad_fn, Kind.LABELS)]
        return find_terms(loss.grad_fn, size, self.kinds, known)

    def _resolve(self, term: Term, size: Size) -> Term:
        kind = term.kind
        if kind is Kind.CONSTANT:
            return term
        if term.name not in self.kinds or kind is Kind.UNCLEAR:
            kind = self.kinds[term.name] = self._decide(term, size)
        if kind is Kind.COUPLED and self.exact:
            raise _coupled(term.name)
        varied = self._constants.get(term.name, term.count) != term.count
        stayed = term.overruled and self._samples.get(term.name, -1) == term.count
        if kind is Kind.UNCLEAR or varied or stayed:
            raise PlanError(
                f"cannot tell whether the loss ({term.name}) is a mean or a sum: it is scaled by a number that may count "
                'this rank\'s samples, or be the same for any number of them. Pass `reduction="mean"` or '
                '`reduction="sum"` to run.shard'
            )
        if kind is Kind.SUM:
            return replace(term, kind=kind, count=None)
        if self.stated or kind is not Kind.MEAN or term.count is None:
            count = size.samples if kind is Kind.SAMPLES and not self.stated else size.labels
            return replace(term, kind=Kind.LABELS, count=count)
        return replace(term, kind=kind)

    def _decide(self, term: Term, size: Size) -> Kind:
        """Returns the kind of a term that no trial has classified."""
        if self.compiled and term.name.startswith("Compiled"):
            return self.compiled
        if self.reduction == "sum" and term.kind is not Kind.COUPLED:
            return Kind.SUM
        if term.kind in (Kind.SUM, Kind.UNCLEAR) and (self.reduction or self.stated or not self.exact):
            return Kind.MEAN
        if term.kind is Kind.SUM:
            self._constants[term.name] = term.count
        elif term.count == size.samples and not (self.reduction or self.stated) and self.exact:
            self._samples[term.name] = size.samples
        return term.kind


def _coupled(name: str) -> PlanError:
    return not_equal(
        f"a term of the loss ({name}) is neither a mean nor a sum over samples. Contrastive losses, statistics of the "
        "batch, means over padding and masked means with a hidden count are such terms; for the last, pass the count as "
        "`weight=lambda batch: ...` to run.shard"
    )


def _observe(term: Term, size: Size, terms: int) -> tuple[Any, ...]:
    """Returns what the ranks compare: a term's kind, count and factor, and the shape of a sample in a plain mean."""
    plain = term.kind is Kind.MEAN and not term.name.startswith(("NllLoss", "Div", "Sum"))
    shape = inputs_of(term.node)[0] if plain else ()
    of_sample = tuple(shape[1:]) if size.samples > 1 and shape[:1] == (size.samples,) else None
    if term.kind is Kind.MEAN and terms == 1 and term.factor == size.samples > 1:
        return Kind.UNCLEAR, None, 1.0, of_sample
    return term.kind, term.count, term.factor, of_sample
