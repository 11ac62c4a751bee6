"""The terms of a loss, read from its autograd graph: the means and sums over samples that it adds up."""

import math
import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from itertools import combinations, islice
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from .columns import couples, find_columns
from .graph import (
    chain,
    constant_factor,
    constant_operand,
    inputs_of,
    is_regulariser,
    number,
    row_of,
    signed,
    source_of,
)

__all__ = ["Kind", "Scalars", "Size", "Term", "as_sum", "find_terms", "mask_share", "summed_count"]

_MEAN_REDUCTION, _SUM_REDUCTION = 1, 2
_NAME = "firefly.scale term"
_REDUCTIONS = re.compile("Sum|Nansum|Mean|Dot|Bmm|.*Loss|BinaryCrossEntropy")
_NONLINEAR = re.compile(
    "(Pow|Sqrt|Rsqrt|Log|Log1P|Log2|Log10|Exp|Clamp.*|Abs|Relu|Tanh|Sigmoid|Softplus|Reciprocal|Maximum|Minimum)Back"
)
_ELEMENTWISE = re.compile("(Add|Sub|Rsub|Neg|Mul|Div|Dot|ToCopy)Back")
_ORDER_STATISTICS = re.compile("(Max|Min|Amax|Amin|Median)Back")
_STATISTICS = re.compile("(Std|Var|Logsumexp|Prod|Norm|LinalgVectorNorm)Back")


class Kind(Enum):
    """How a term of the global batch follows from those of its parts."""

    MEAN = auto()
    """Their mean, weighted by the term's own counts."""
    LABELS = auto()
    """Their mean, weighted by the numbers of labels."""
    SAMPLES = auto()
    """Their mean, weighted by the numbers of samples."""
    SUM = auto()
    CONSTANT = auto()
    """It does not depend on the samples, like a weight penalty."""
    UNCLEAR = auto()
    """It is a sum that was scaled by a number, which may be a count or a constant."""
    COUPLED = auto()
    """It does not follow from them."""


@dataclass(frozen=True)
class Size:
    """What is known about a rank's part of a batch, or about a microbatch."""

    samples: int
    labels: float
    ranks: int = 1
    settled: bool = False
    """Whether earlier steps have classified the loss."""


@dataclass(frozen=True)
class Term:
    node: Any
    kind: Kind
    count: float | None = None
    """What it was divided by."""
    factor: float = 1.0
    """The size of its coefficient in the loss."""
    owner: Any = None
    """The nearest node at or above `node` whose value is known."""
    product: Any = None
    """Its product with a learned factor, whose gradient needs the term's weight as well."""
    overruled: bool = False
    """Whether the graph alone suggests another kind."""
    power: int = 0
    """How often it was multiplied by a count of its samples, less how often it was divided by their number."""
    numbers: float = 1.0
    """Like `factor`, but without the factor of a gradient scaler."""
    divisor: float = 1.0
    """The product of the other numbers that it was divided by, which `factor` includes."""
    recounted: bool = False
    """Whether `count` includes a divisor, as in `(loss * mask).mean() / mask.mean()`."""
    width: int = 0
    """For a mean over all elements of all samples, how many each sample has. They include its padding."""
    head: int | None = None
    """The number of the nearest parameter. It tells the terms of different tasks apart."""
    selected: bool = False
    """Whether it takes only selected rows. A script leaves it out if there are none, because their mean is NaN."""
    ambiguous: bool = False
    """Whether the script has left out another term with the same `identity`, so that this one may be either."""

    @property
    def identity(self) -> tuple[str, int | None]:
        """What distinguishes it in every part of a batch. The other operations can depend on the part's shape."""
        return self.name.partition(" of ")[0], self.head

    @property
    def name(self) -> str:
        """The last operations before the term, which identify it in later steps."""
        # Each step makes several copies of a term, so the node keeps the name.
        if _NAME not in (known := {} if self.node is None else self.node.metadata):
            names = (node.name().partition("Backward")[0] for node in chain(self.node))
            # Private functions, such as the marks on a model's outputs, are not in every step's graph.
            known[_NAME] = " of ".join(islice((name for name in names if not name.startswith("_")), 6))
        return known[_NAME]


class Scalars(TorchFunctionMode):
    """Records the values of a forward pass's scalars by their nodes, because the graph does not keep them."""

    def __init__(self) -> None:
        super().__init__()
        self.values: dict[Any, torch.Tensor] = {}

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # The results of custom autograd functions appear only as arguments.
        self.record(*args)
        result = function(*args, **(kwargs or {}))
        self.record(result)
        return result

    def record(self, *values: Any) -> None:
        for value in values:
            if isinstance(value, torch.Tensor) and value.requires_grad and value.numel() == 1:
                # A view that was made without gradients, as in a custom autograd function, has no node.
                if value.is_leaf and value._base is not None and value._base.requires_grad:
                    continue
                node = torch.autograd.graph.get_gradient_edge(value).node if value.is_leaf else value.grad_fn
                if node not in self.values:
                    self.values[node] = value.detach().clone()


def find_terms(
    root: Any, size: Size, kinds: Mapping[str, Kind], known: Container[Any] = (), owner: Any = None
) -> list[Term]:
    """Returns the terms of the scalar that the node `root` computes.

    kinds  by name, the kinds that are certain. The others are inferred from the graph
    known  the nodes whose values were recorded
    """
    found: list[Term] = []
    pending, seen = [(root, owner)], set()
    while pending:
        node, owner = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            owner = node if node in known else owner
            terms = _terms_at(node, size, partial(find_terms, size=size, kinds=kinds, known=known, owner=owner))
            if size.settled and terms == [Term(node, Kind.UNCLEAR)] and terms[0].name not in kinds:
                # A constant divisor of known terms may equal the number of samples in a smaller batch.
                inner = find_terms(source_of(node), size, kinds)
                if node.name().startswith("Div") and all(t.kind is Kind.CONSTANT or t.name in kinds for t in inner):
                    terms = None
            if terms is None:
                pending += [(source, owner) for source, _ in reversed(node.next_functions)]
            for term in terms or ():
                if term.node is node:
                    kind = term.kind if term.kind is Kind.CONSTANT else kinds.get(term.name, term.kind)
                    term = replace(term, kind=kind, owner=owner, overruled=kind is not term.kind)
                found.append(replace(term, owner=owner) if term.product is node else term)
    return found


def _terms_at(node: Any, size: Size, below: Callable[[Any], list[Term]]) -> list[Term] | None:
    """Returns the terms of a node, or None if they are just those of its inputs."""
    name, shapes = node.name(), inputs_of(node)
    if hasattr(node, "variable"):
        # Any other leaf is a loss from an earlier pipeline stage.
        return [Term(node, Kind.CONSTANT if isinstance(node.variable, nn.Parameter) else Kind.LABELS)]
    reduces = any(shape.numel() != 1 or (shape and _REDUCTIONS.match(name)) for shape in shapes)
    if reduces and not _has_stacked_terms(node, size):
        source = source_of(node)
        if name.startswith(("Sum", "Mean")) and (_stacks_scalars(source) or _has_stacked_terms(source, size)):
            terms = below(source)
            return _averaged(node, terms, shapes[0].numel(), size) if name.startswith("Mean") else terms
        return [Term(node, Kind.CONSTANT) if is_regulariser(node) else _reduction(node, shapes[0], size)]
    if not name.startswith(("MulBack", "DivBack", "DotBack")) and not _NONLINEAR.match(name):
        return None
    sides = [below(source) for source, _ in node.next_functions]
    terms = [term for side in sides for term in side]
    varying = [any(term.kind is not Kind.CONSTANT for term in side) for side in sides]
    if not any(varying):
        return terms
    if _NONLINEAR.match(name) or sum(varying) > 1 or (name.startswith("Div") and not varying[0]):
        return [Term(node, Kind.COUPLED)]
    if len(shapes) > 1:
        return [replace(term, product=node) for term in terms if term.kind is not Kind.CONSTANT]
    sums = [term for term in terms if term.kind in (Kind.SUM, Kind.UNCLEAR)]
    if (operand := constant_operand(node)) is None:
        return [Term(node, Kind.LABELS)] if sums else terms
    if isinstance(operand, torch.Tensor) and operand.numel() > 1:
        return [Term(node, Kind.UNCLEAR)] if sums else [_multiplied(x, None, _checksum(operand), size) for x in terms]
    if sums:
        summed = next((each for each in chain(sums[0].node) if _REDUCTIONS.match(each.name())), node)
        scaled = _scaled_sum(node, operand, inputs_of(summed)[0], size)
        # A constant factor does not settle a sum that is already unclear.
        if scaled and (scaled.kind is not Kind.SUM or all(term.kind is Kind.SUM for term in terms)):
            return [scaled if len(sums) == len(terms) else Term(node, Kind.UNCLEAR)]
    value = abs(number(operand))
    if name.startswith("Mul"):
        return [_multiplied(term, operand, value, size) for term in terms if value]
    may_be_mean = value <= 1 or (isinstance(operand, torch.Tensor) and operand.is_floating_point())
    if may_be_mean and len(terms) == 1 and (term := terms[0]).kind is Kind.MEAN and term.name.startswith("Mean"):
        # This count is right for a divisor that is a mean over the same elements, and for a constant.
        terms = [replace(term, count=term.count and term.count * value, recounted=True)]
        if not value:
            _without_nan(node)
    return _averaged(node, terms, value, size)


def _stacks_scalars(node: Any) -> bool:
    return node.name().startswith(("StackBack", "CatBack")) and all(each.numel() == 1 for each in inputs_of(node))


def _has_stacked_terms(node: Any, size: Size) -> bool:
    """Returns whether a node weighs a vector of terms, as in `weights * torch.stack(losses)`, and not one of samples."""
    while _ELEMENTWISE.match(node.name()) and all(len(shape) <= 1 for shape in inputs_of(node)):
        varying = [source for source, _ in node.next_functions if source and not is_regulariser(source)]
        if len(varying) != 1:
            return False
        (node,) = varying
    if not _stacks_scalars(node):
        return False
    terms = find_terms(node, size, {})
    return not any(row_of(term.node, size.samples) for term in terms) and not _one_for_each_sample(terms, size)


def _checksum(factors: torch.Tensor) -> float:
    """The ranks compare this number, to find out whether the factors are constants."""
    return number((factors.flatten() * torch.linspace(1, 2, factors.numel(), device=factors.device)).sum())


def _multiplied(term: Term, operand: Any, value: float, size: Size) -> Term:
    # A gradient scaler's factor is a tensor with a power of two.
    scaler = isinstance(operand, torch.Tensor) and operand.is_floating_point() and math.frexp(value)[0] == 0.5
    counts = (value > 1 or type(operand) is int) and value in (size.samples, term.count) and not scaler
    reciprocal = size.samples > 1 and math.isclose(value * size.samples, 1, rel_tol=1e-6)
    numbers = term.numbers * (1 if scaler and value >= 1 else value)
    return replace(term, factor=term.factor * value, power=term.power + counts - reciprocal, numbers=numbers)


def _without_nan(node: Any) -> None:
    """The gradient of 0 / 0 is NaN, even with a weight of zero."""
    node.register_hook(lambda grads, _: tuple(each if each is None else each.nan_to_num() for each in grads))


def _reduction(node: Any, shape: torch.Size, size: Size) -> Term:
    """Classifies the reduction of a tensor of `shape` to a scalar."""
    name, reduction, source = node.name(), getattr(node, "_saved_reduction", None), source_of(node)
    if name.startswith("NllLoss") and reduction == _MEAN_REDUCTION:
        return Term(node, Kind.MEAN, number(node._saved_total_weight))
    mean, total = name.startswith("Mean") or reduction == _MEAN_REDUCTION, name.startswith(("Sum", "Nansum"))
    of_samples = size.samples > 1 and shape[:1] == (size.samples,)
    if (of_samples and _STATISTICS.match(name)) or any(_ranks_samples(each, size) for each in islice(chain(source), 3)):
        return Term(node, Kind.COUPLED)
    if columns := _of_columns(node, size):
        return columns
    if mean:
        # The divisor may be a statistic, as in `(loss / loss.detach().mean()).mean()`, whose value is always 1.
        divisor = constant_operand(source) if name.startswith("Mean") and source.name().startswith("DivBack") else None
        is_scalar = isinstance(divisor, torch.Tensor) and not divisor.ndim
        width = shape[1:].numel() if of_samples else 0
        return Term(node, Kind.MEAN, shape.numel(), divisor=number(divisor) if is_scalar else 1.0, width=width)
    if total and source.name().startswith(("DivBack", "MulBack")) and (operand := constant_operand(source)) is not None:
        if not isinstance(operand, torch.Tensor) or operand.numel() == 1:
            scaled = _scaled_sum(source, operand, shape, size) if source.name().startswith("Div") else None
            return Term(node, scaled.kind, scaled.count) if scaled else Term(node, Kind.SUM)
        if operand.is_floating_point() and math.isclose(number(operand.sum()), 1, rel_tol=1e-3) and operand.max() < 1:
            return Term(node, Kind.UNCLEAR)
    if total or reduction == _SUM_REDUCTION:
        return Term(node, Kind.SUM)
    if name.startswith(("DotBack", "BmmBack")):
        # An operand without a gradient may hold weights that were divided by their sum.
        return Term(node, Kind.SUM if len(inputs_of(node)) > 1 else Kind.UNCLEAR)
    return Term(node, Kind.COUPLED if _ORDER_STATISTICS.match(name) else Kind.LABELS)


def _of_columns(root: Any, size: Size) -> Term | None:
    """Classifies a scalar that is computed from earlier reductions over the samples, as `x.mean(0).sum()` is."""
    if not (result := find_columns(root, size.samples)):
        return None
    found, after = result
    (operation, count, _), *_ = found.values()
    is_mean = operation == "Mean"
    alike = all(each.operation == operation and (each.rows == count or not is_mean) for each in found.values())
    is_linear = alike and operation in ("Mean", "Sum") and not any(couples(*each) for each in after.items())
    if not all(each.is_certain for each in found.values()):
        # The checks of second derivatives and of the trial can still find coupled samples.
        if not is_linear:
            return None
        # Otherwise, both readings give the same kind.
        if root.name().startswith("Mean") != is_mean:
            return Term(root, Kind.UNCLEAR)
    if not is_linear:
        return Term(root, Kind.COUPLED)
    factors = [(node, each) for node in after if (each := constant_factor(node)) is not None]
    return _scaled_means(root, count, factors, size) if is_mean else _scaled_sums(root, found, factors, size)


def _scaled_means(root: Any, count: int, factors: list[tuple[Any, Any]], size: Size) -> Term:
    numbers = [abs(each) for _, each in factors if not isinstance(each, torch.Tensor)]
    if size.samples > 1 and any(math.isclose(each, size.samples**power) for each in numbers for power in (1, -1)):
        return Term(root, Kind.UNCLEAR)
    checksum = math.prod(_checksum(each) for _, each in factors if isinstance(each, torch.Tensor))
    return Term(root, Kind.MEAN, count, divisor=checksum * math.prod(sorted(numbers)))


def _scaled_sums(root: Any, sums: Iterable[Any], factors: list[tuple[Any, Any]], size: Size) -> Term:
    terms, shape = [], inputs_of(next(iter(sums)))[0]
    for node, factor in factors:
        if isinstance(factor, torch.Tensor) and factor.numel() > 1:
            by_count = node.name().startswith("Div") and size.samples not in factor.shape
            return Term(root, Kind.COUPLED if by_count else Kind.UNCLEAR)
        if (scaled := _scaled_sum(node, factor, shape, size)) and (scaled.kind is not Kind.SUM or len(factors) == 1):
            terms.append(replace(scaled, node=root))
    if not terms:
        return Term(root, Kind.SUM)
    # With several sums, a count may divide only some of them.
    return terms[0] if len(terms) == len([*sums]) == 1 else Term(root, Kind.UNCLEAR)


def as_sum(alike: Sequence[Term], size: Size) -> Kind | None:
    """Returns SUM or UNCLEAR if the terms of one name look like means, but are or may be a sum over the samples."""
    term = alike[0]
    if term.kind not in (Kind.MEAN, Kind.LABELS):
        return None
    rows = row_of(term.node, size.samples)
    if term.name.startswith("Div") and len({each.count for each in alike}) == 1:
        # The samples' sums share one count.
        rows = ()
    if rows and (len(alike) > 1 or "Unbind" in term.name):
        if all(each.power < 0 for each in alike):
            return None
        # The loop may also run over time steps or heads, and the divisor may be a count.
        unclear = size.samples in rows[1:] or any(each.divisor != 1 for each in alike)
        return Kind.UNCLEAR if unclear else Kind.SUM
    # A loop may also call the model for each sample.
    singles = len(alike) == size.samples > 2 and all(
        (each.count or 0) % size.samples and not each.power for each in alike
    )
    return Kind.UNCLEAR if singles or any(each.power > 0 for each in alike) else None


def mask_share(term: Term) -> float | None:
    """Returns the mean of the mask in a term such as `(loss * mask).mean()`."""
    source = source_of(term.node) if term.node.name().startswith("MeanBack") else None
    mask = constant_operand(source) if source and source.name().startswith("MulBack") else None
    return number(mask.float().mean()) if isinstance(mask, torch.Tensor) else None


def summed_count(term: Term) -> int | None:
    """For a sum that was divided by 1, returns whether it has 0 or 1 elements. None: they are not what was counted."""
    selections: list[Any] = []
    for node in islice(chain(term.node), 1, 6):
        name = node.name()
        if name.startswith("SelectBack"):
            selections.insert(0, node)
        if name.startswith("IndexBack"):
            mask = torch.ones(node._input_metadata[0].shape[0])
        elif name.startswith("NllLoss"):
            mask = node._saved_target != signed(node._saved_ignore_index)
        else:
            mask = ~node._saved_mask if name.startswith("MaskedFillBack") else constant_factor(node)
        if isinstance(mask, torch.Tensor) and mask.ndim:
            for each in selections if mask.shape == torch.Size(node._input_metadata[0].shape) else ():
                if inputs_of(each)[0] == mask.shape:
                    mask = mask.select(signed(each._saved_dim), signed(each._saved_index))
            if (count := number(mask.sum())) in (0, 1):
                return int(count)
    return None


def _ranks_samples(node: Any, size: Size) -> bool:
    """Returns whether a node selects among the samples or tokens of a batch, as in the mining of hard examples."""
    if not node.name().startswith(("TopkBack", "SortBack")) or size.samples == 1:
        return False
    (shape,) = inputs_of(node)
    return bool(shape) and (len(shape) == 1 or not node._saved_dim) and shape[0] % size.samples == 0


def _scaled_sum(node: Any, operand: Any, shape: torch.Size, size: Size) -> Term | None:
    """Classifies a sum over a tensor of `shape` that is divided or multiplied by `operand`. None is a plain sum."""
    divides, value = node.name().startswith("Div"), number(operand)
    count = value if divides or not value else round(1 / value, 3)
    if divides and not count:
        _without_nan(node)
    if divides and (isinstance(operand, torch.Tensor) or not count):
        # Scripts clamp a count of zero.
        return Term(node, Kind.MEAN, count if size.labels or count > 1 else 0.0)
    sizes = {size.samples, size.labels}
    for at in (at for at, length in enumerate(shape) if not at or length == size.samples):
        others = [*shape[:at], *shape[at + 1 :]]
        sizes |= {shape[at] * math.prod(some) for n in range(len(shape)) for some in combinations(others, n)}
    if not divides:
        reciprocal = count > 1 and (count in sizes or (isinstance(operand, torch.Tensor) and count % 1 == 0))
        return Term(node, Kind.UNCLEAR, count) if reciprocal else None
    # The number may also be the size of the global batch.
    if count in sizes and (size.ranks == 1 or count == size.labels or count != size.samples * size.ranks):
        return Term(node, Kind.MEAN, count)
    return Term(node, Kind.SUM if count % 1 or count < size.samples else Kind.UNCLEAR, count)


def _one_for_each_sample(terms: list[Term], size: Size) -> bool:
    """Returns whether a Python loop has computed the terms, each from one sample."""
    if terms and all(row_of(term.node, size.samples) for term in terms):
        return True
    # The loop may call the model for each sample, but it may also run over as many time steps as there are samples.
    numbers = Counter(term.name for term in terms)
    return size.samples > 2 and set(numbers.values()) == {size.samples} and not re.search("Select|Unbind", str(numbers))


def _averaged(node: Any, terms: list[Term], divisor: float, size: Size) -> list[Term]:
    """Recognises a loss that a Python loop computes for each sample, and then averages."""
    if divisor == size.samples and _one_for_each_sample(terms, size):
        return [Term(node, Kind.SAMPLES)]
    terms = [
        replace(term, factor=term.factor / (divisor or 1), numbers=term.numbers / (divisor or 1)) for term in terms
    ]
    if divisor == size.samples:
        return [replace(term, power=term.power - 1) for term in terms]
    return [replace(term, divisor=term.divisor * divisor) for term in terms]
