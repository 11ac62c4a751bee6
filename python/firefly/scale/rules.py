"""The decision how each term of a run's loss adds up over ranks and microbatches, or why it does not."""

import math
import re
from collections import Counter
from collections.abc import Collection, Container, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.autograd.function import BackwardCFunction

from .coupling import compares_all_pairs, takes_output
from .graph import head_of, row_of
from .plan import PlanError
from .terms import Kind, Size, Term, as_sum, find_terms, mask_share, summed_count
from .tree import checksum, tensors
from .world import gather

__all__ = ["SAME_NOISE", "Rules", "not_equal"]

SAME_NOISE = (
    "all ranks give their samples the same noise or weights. Draw noise from torch's global generator, or add the rank "
    "to the seed of your own"
)
_WEIGHTED = re.compile("(Sum of Mul|Dot|Bmm) ")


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
        self.usual_samples = 0
        """A rank's share of a full batch. A resumed run may begin with a smaller one."""
        self.kinds: dict[str, Kind] = {}
        self.parameters: dict[torch.Tensor, int] = {}
        """A number for each parameter, which is the same on all ranks."""
        # The largest number of means over selected rows that a loss has had, by their identity.
        self._selections = Counter[tuple[str, int | None]]()
        # The heads of losses with a single term over all rows. Finding one would add a fifth to the checks' cost.
        self._heads: dict[str, int | None] = {}
        # The kind of the whole loss, for compiled code, whose graph shows no terms.
        self._compiled: Kind | None = None
        # The `numbers` that the model itself gave to each term in the trial.
        self._tried: dict[str, float] = {}
        # For each mean, its first number of samples, count and `numbers`. They are NaN once they have parted.
        self._averages: dict[tuple[int, str], tuple[int, float, float]] = {}
        # For each mean, its first `numbers`, and their ratio to its share of the samples. That is NaN once it changes.
        self._shares: dict[tuple[int, str], tuple[float, float]] = {}
        # The divisors that the graph alone has taken for a constant or for the number of samples.
        self._constants: dict[str, float | None] = {}
        self._samples: dict[str, float] = {}

    @property
    def unstated(self) -> bool:
        """Whether the run must be exact, and the script has not said how its loss adds up."""
        return self.exact and not (self.reduction or self.stated)

    def terms(self, loss: torch.Tensor, size: Size, known: Container[Any] = ()) -> list[Term]:
        """Returns the terms of a loss. They are sums, constants, or means with a count."""
        return self.resolve(self.find(loss, size, known), size)

    def resolve(self, found: Sequence[Term], size: Size) -> list[Term]:
        """Like `terms`, for the result of `find`."""
        terms = [self._resolve(term, size) for term in found]
        for place, term in enumerate(terms):
            if self.unstated and term.count is not None:
                # A loop that calls the model for each of two samples looks like two means.
                is_pair = size.samples == 2 == sum(each.name == term.name for each in terms)
                self._require_constant_factor(
                    place, term, (size.samples, math.nan if is_pair else term.count, term.numbers)
                )
        return self.with_heads([self._shared(place, term, size) for place, term in enumerate(terms)])

    def with_heads(self, terms: Sequence[Term]) -> list[Term]:
        """Adds what identifies the terms if the parts of a batch have different ones."""
        if len(terms) == 1 and terms[0].name in self._heads:
            return [replace(terms[0], head=self._heads[terms[0].name])]
        found, partial = [], set()
        for term in terms:
            head, selected, omits = (None, False, False) if term.kind is Kind.CONSTANT else head_of(term.node)
            found.append(replace(term, head=None if head is None else self.parameters.get(head), selected=selected))
            if omits:
                partial.add(found[-1].identity)
        if len(found) == 1 and not found[0].selected:
            self._heads[found[0].name] = found[0].head
        numbers = Counter(term.identity for term in found if term.selected and term.kind is Kind.MEAN)
        self._selections |= Counter({identity: numbers[identity] for identity in partial})
        fewer = {identity for identity, number in numbers.items() if number < self._selections[identity]}
        return [replace(term, ambiguous=True) if term.identity in fewer and self.exact else term for term in found]

    def classify_compiled(self, kind: Kind) -> None:
        """Takes the kind of the whole loss in a pass that ran compiled code eagerly."""
        self._compiled = kind
        if kind is Kind.COUPLED:
            self.kinds |= {name: kind for name in self.kinds if name.startswith("Compiled")}

    def note_trial(self, terms: Sequence[Term], size: Size) -> None:
        """Records the factors of the model's own terms in a pass of the trial, which all ranks compute alike."""
        for place, term in enumerate(terms):
            if term.kind is not Kind.CONSTANT:
                self._tried.setdefault(term.name, term.numbers)
                self._shared(place, term, size)

    def compare(
        self, losses: Sequence[torch.Tensor], size: Size, problem: str | None, group: dist.ProcessGroup
    ) -> None:
        """Classifies new terms with what all ranks see. Raises on all ranks if one of them has a `problem`."""
        new: dict[str, list[Term]] = {}
        for term in (term for loss in losses for term in self.find(loss, size)):
            if term.kind is not Kind.CONSTANT and (term.name not in self.kinds or self._scaled_outside(term)):
                new.setdefault(term.name, []).append(term)
        everyone = gather(({name: _observe(alike, size) for name, alike in new.items()}, problem), group)
        if problem := next((theirs for _, theirs in everyone if theirs), None):
            raise not_equal(problem)
        names = sorted({name for theirs, _ in everyone for name in theirs})
        seen = {name: [theirs[name] for theirs, _ in everyone if name in theirs] for name in names}
        # The trial has classified the model's own terms. Only the loop's factor is new.
        scaled = {name: seen.pop(name) for name in names if self._tried.pop(name, None) is not None}
        self._shares = {key: share for key, share in self._shares.items() if key[1] not in scaled}
        kinds = {name: kind for name, rows in seen.items() if (kind := self._agreed(name, rows))}
        kinds |= {name: Kind.UNCLEAR for name, rows in scaled.items() if self._by_samples(rows, len(everyone))}
        if self.reduction == "sum" and Kind.UNCLEAR in kinds.values():
            # The option answers the question about the unclear terms, and leaves the plain means beside them alone.
            plain = [name for name in seen if not name.startswith(("Div", "Sum")) and seen[name][0].kind is Kind.MEAN]
            kinds = dict.fromkeys(plain, Kind.MEAN) | kinds
        elif self.reduction == "sum":
            kinds |= dict.fromkeys(scaled, Kind.SUM)
        self.kinds |= kinds
        if seen and self.unstated and not self._compiled:
            sums = {kinds.get(name, rows[0].kind) is Kind.SUM for name, rows in seen.items()}
            shares = ([(row.divided_by or 0) / row.labels for row in rows if row.labels] for rows in seen.values())
            if sums != {False} or not all(map(_all_close, shares)):
                self.classify_compiled(Kind.SUM if sums == {True} else Kind.UNCLEAR)

    def _scaled_outside(self, term: Term) -> bool:
        """Returns whether the loop has multiplied the model's own mean by a number, which may be a single sample's 1."""
        inside = self._tried.get(term.name)
        return inside is not None and (term.numbers != inside or (term.power > 0 and inside == 1))

    def _by_samples(self, rows: Sequence["_Observed"], ranks: int) -> bool:
        """Returns whether a mean's factor may be proportional to each rank's number of samples."""
        factors = [row.numbers for row in rows]
        proportional = not _all_close(factors) and _all_close([row.numbers / row.samples for row in rows])
        counted = len(rows) == ranks and all(row.as_sum for row in rows)
        return (proportional or counted) and self.exact and not self.stated and self.reduction != "mean"

    def _agreed(self, name: str, rows: Sequence["_Observed"]) -> Kind | None:
        """Returns the kind of a term, if what the ranks see of it says more than one rank's graph."""
        kinds, counts, factors, sums, divisors, *_ = (set(column) for column in zip(*rows, strict=True))
        if self.exact and not self.stated:
            # A constant factor may equal the number of samples on some ranks, but then not on the others.
            if None not in sums and self.reduction != "mean":
                return Kind.SUM if Kind.SUM in sums else Kind.UNCLEAR
            masked = [row.factor * row.share for row in rows if row.share]
            by_mask = len(factors) > 1 and None not in [row.share for row in rows] and _all_close(masked)
            if by_mask and all(row.recounted for row in rows):
                return Kind.MEAN
            # A divisor that equals a rank's number of samples is not listed.
            if kinds == {Kind.MEAN} and (by_mask or not _all_close(divisors - {1})):
                raise _coupled(name)
            if _is_averaged_twice([(row.samples, row.divided_by or row.samples, row.numbers) for row in rows]):
                raise _averaged_twice(name)
            if self._by_samples(rows, len(rows)):
                return Kind.UNCLEAR
        if len(factors) > 1 and kinds == {Kind.MEAN}:
            # The script weighs the term itself, as by a task's share of the samples.
            return Kind.SAMPLES
        if len(counts - {None}) > 1:
            return Kind.MEAN
        if len(kinds) == 1 and Kind.UNCLEAR not in kinds:
            return None
        if (
            self.unstated
            and name.startswith("Div")
            and len(counts) == 1
            and 0 < (count := counts.pop() or 0) < self.usual_samples
        ):
            # In a full batch, the graph alone would take this divisor for a constant.
            self._constants[name] = count
            return Kind.SUM
        return Kind.UNCLEAR

    def require_distinct(self, batch: Any, group: dist.ProcessGroup) -> None:
        """Raises on all ranks if a sum would count one batch of the script's own loader once for each of them."""
        if self.exact and group.size() > 1:
            mine = [checksum(each) for each in tensors(batch)] if Kind.SUM in self.kinds.values() else []
            if all(mine and theirs == mine for theirs in gather(mine, group)):
                raise PlanError(
                    f"the loss is a sum over samples, and all {group.size()} data-parallel ranks have the same batch, so "
                    f"each sample would count {group.size()} times. Divide the batches among the ranks with "
                    "`for batch in run.batches(dataset, batch_size)`"
                )

    def require_separable(self) -> None:
        """Raises if a trial has found a term that couples samples."""
        if name := next((name for name, kind in self.kinds.items() if kind is Kind.COUPLED), None):
            raise _coupled(name)

    def find(self, loss: torch.Tensor, size: Size, known: Container[Any] = ()) -> list[Term]:
        """Returns the terms as the graph shows them."""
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
            raise _unclear(term.name, isinstance(term.node, BackwardCFunction))
        if kind is Kind.SUM:
            return replace(term, kind=kind, count=None)
        if (
            kind is Kind.MEAN
            and term.name.startswith("Div")
            and term.count == size.samples
            and row_of(term.node, size.samples)
        ):
            # A loop adds up each sample's share, so the parts have different numbers of such terms.
            kind = Kind.SAMPLES
        if self.stated or kind is not Kind.MEAN or term.count is None:
            count = size.samples if kind is Kind.SAMPLES and not self.stated else size.labels
            return replace(term, kind=Kind.LABELS, count=count)
        if term.count == 1 != size.labels and term.name.startswith("Div") and self.exact:
            # Scripts clamp a count of 0 to 1.
            if (summed := summed_count(term)) is None:
                raise _clamped(term.name)
            return replace(term, kind=kind, count=summed)
        return replace(term, kind=kind)

    def _shared(self, place: int, term: Term, size: Size) -> Term:
        """Corrects the count of a mean whose factor is its share of the samples. That was equal on all ranks at first."""
        if term.kind is not Kind.MEAN or not term.count or term.recounted:
            return term
        ratio = term.numbers * size.samples / term.count
        first, first_ratio = self._shares.setdefault((place, term.name), (term.numbers, ratio))
        if not math.isclose(ratio, first_ratio, rel_tol=1e-5):
            self._shares[place, term.name] = first, math.nan
            return term
        return replace(term, count=term.count * first / term.numbers) if term.numbers else term

    def _require_constant_factor(self, place: int, term: Term, now: tuple[int, float, float]) -> None:
        """Raises if the factor of a mean has changed with the number of samples, as `0.1 * len(y)` does."""
        first = self._averages.setdefault((place, term.name), now)
        if first[0] < self.usual_samples <= now[0] and not _is_averaged_twice([first, now]):
            # The run has resumed at an epoch's short batches, and a schedule may change the factor with the epoch.
            first = self._averages[place, term.name] = now
        samples, count, numbers = first
        if samples != now[0] and math.isclose(now[2] * samples, numbers * now[0]):
            raise _unclear(term.name)
        if not math.isnan(count + now[1]) and _is_averaged_twice([first, now]):
            raise _averaged_twice(term.name)
        same = samples == now[0] and math.isclose(numbers, now[2])
        self._averages[place, term.name] = samples, count if first == now else math.nan, numbers if same else math.nan

    def _decide(self, term: Term, size: Size) -> Kind:
        """Returns the kind of a term that no trial has classified."""
        if self._compiled and term.name.startswith("Compiled"):
            return self._compiled
        if self.unstated and isinstance(term.node, BackwardCFunction) and takes_output(term.node):
            return Kind.UNCLEAR
        if self.exact and compares_all_pairs([term.node], size.samples):
            return Kind.COUPLED
        if self.reduction == "sum" and term.kind is not Kind.COUPLED:
            return Kind.SUM
        # The graph does not show what the weights of a weighted mean were divided by.
        averaged = self.reduction and not (term.kind is Kind.UNCLEAR and _WEIGHTED.match(term.name))
        if term.kind in (Kind.SUM, Kind.UNCLEAR) and (averaged or self.stated or not self.exact):
            return Kind.MEAN
        if term.kind is Kind.SUM:
            self._constants[term.name] = term.count
        elif term.count == size.samples and self.unstated:
            self._samples[term.name] = size.samples
        return term.kind


def _is_averaged_twice(means: Sequence[tuple[int, float, float]]) -> bool:
    """Takes the samples, count and factor of one mean in several batches or ranks."""
    if len({samples for samples, _, _ in means}) == 1 or not all(samples and factor for samples, _, factor in means):
        return False
    whole = _all_close([count / samples for samples, count, _ in means])
    return whole and _all_close([factor * samples for samples, _, factor in means])


def _averaged_twice(name: str) -> PlanError:
    return not_equal(f"the loss ({name}) is a mean, and is divided by this rank's number of samples once more")


def _clamped(name: str) -> PlanError:
    return PlanError(
        f"cannot weigh the loss ({name}): this part of the batch divides it by a count of 1, which may be a clamped 0. In "
        "a custom loop, divide by the count of the global batch, `run.gather(count).sum().clamp(min=1)`, and pass "
        '`reduction="sum"` to run.shard'
    )


def _coupled(name: str) -> PlanError:
    if re.match("(Sqrt|Log|Exp|Pow|Abs|Clamp) of", name):
        reason = (
            "It applies a function to the loss of the whole batch, as a root mean squared error does, and each part "
            "knows only its own loss; apply the function to each sample's loss, or only to the value that you log"
        )
    elif re.match("(Mean|Sum) of (Div|Mul) of (Mean|Sum) ", name):
        reason = (
            "It may divide each column by its own count; write one term for each column, as in "
            "`sum(loss[:, i].sum() / mask[:, i].sum().clamp(min=1) for i in range(n)) / n`"
        )
    else:
        reason = (
            "Contrastive losses, statistics of the batch, means over padding and masked means with a hidden count are "
            "such terms; for the last, pass the count as `weight=lambda batch: ...` to run.shard"
        )
    return not_equal(f"a term of the loss ({name}) is neither a mean nor a sum over samples. {reason}")


def _unclear(name: str, opaque: bool = False) -> PlanError:
    if opaque:
        reason = (
            'a compiled or custom function computes it. Pass `reduction="mean"` or `reduction="sum"` to run.shard. For a '
            "mean over a mask, pass its count instead, as in `weight=lambda batch: (batch[1] != 0).sum()`"
        )
    elif _WEIGHTED.match(name):
        reason = (
            "its weights may have been divided by their sum on this rank. If so, pass that sum to run.shard, as in "
            '`weight=lambda batch: batch["mask"].sum()`. If not, pass `reduction="sum"`'
        )
    else:
        reason = (
            "it is scaled by a number, or repeated a number of times, that may count this rank's samples, or be the same "
            'for any number of them. Pass `reduction="mean"` or `reduction="sum"` to run.shard: a sum grows with the '
            "batch size, and a mean does not. For a mean over a mask, pass its count as `weight=lambda batch: ...` instead"
        )
    return PlanError(f"cannot tell whether the loss ({name}) is a mean or a sum: {reason}")


class _Observed(NamedTuple):
    """What the ranks compare of a term."""

    kind: Kind
    divided_by: float | None
    factor: float
    as_sum: Kind | None
    divisor: float
    share: float | None
    recounted: bool
    numbers: float
    samples: int
    labels: float


def _observe(alike: Sequence[Term], size: Size) -> _Observed:
    term = alike[-1]
    return _Observed(
        term.kind,
        term.count,
        term.factor,
        as_sum(alike, size),
        term.divisor,
        mask_share(term),
        term.recounted,
        term.numbers,
        size.samples,
        size.labels,
    )


def _all_close(values: Collection[float]) -> bool:
    return not values or math.isclose(min(values), max(values), rel_tol=1e-4)
