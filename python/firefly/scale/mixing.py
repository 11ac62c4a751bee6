"""The check that a training loop does not mix a batch's samples without gradients, as mixup or a normalisation does.

Such operations leave no trace in the autograd graph. So an operation on the batch also runs on two variants, in each of
which one half of the samples is replaced. A value that differs in both depends on both halves. Later batches skip that
for the operations that have kept each sample in its row.

In the steps whose losses are examined, the model's outputs are followed in the same way. A mask or an index has too few
values to be sure to change in the variants, so it counts as mixed if it comes from a statistic or a ranking.
"""

import math
import operator
import re
import weakref
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import accumulate
from typing import Any, ClassVar

import torch
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

from .dataflow import version
from .graph import is_regulariser, walk
from .positions import Observed, Parts
from .terms import Term
from .tree import checksum, tensors
from .variables import restored
from .world import restored_generators

__all__ = ["Mixing", "replaced_halves"]

# Larger tensors are not followed, because their variants might not fit into memory.
_MAX_ELEMENTS = 1 << 26
# Tensors with gradients stay until the backward pass, so only small ones get variants, such as each token's loss.
_MAX_ACTIVATIONS = 1 << 20
# The variants use the real indices. Sorting the samples by length would otherwise look like mixing them.
_INDEXING = re.compile("item__|index|gather|scatter|take|select|repeat|pack")
# These can change a tensor without changing its version.
_ESCAPING = re.compile("numpy|__array__|dlpack|data_ptr|storage|distributed|c10d")
_SCALING = re.compile("mul|div")
_ADDING = re.compile("add|sub|(?<!mat)mul|lerp")
_CUTTING = re.compile("chunk|split|narrow")
_RANKING = re.compile("(?<!search)sort|topk|multinomial|argm|max$|min$|median|kthvalue")
# These have no second derivative by which coupled samples could be found.
_PIECEWISE = re.compile("relu|abs|clamp|clip|minimum|maximum")
# In each later batch, only so many known operations run with variants. That bounds the cost of a long augmentation.
_MAX_REPEATS = 8
_MAX_EFFECTS = 10_000


def replaced_halves(samples: int) -> list[list[int]]:
    """Returns the indices of the samples in the two variants of a batch."""
    half = samples // 2
    return [[at if at < half else 0 for at in range(samples)], [-1 if at < half else at for at in range(samples)]]


class _Followed(torch.Tensor):
    """The class that a tensor has while it is followed."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling() or Mixing.active is None:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **(kwargs or {}))
        return Mixing.active.call(function, args, kwargs or {})


class _Effect(Enum):
    """What an operation did in earlier batches."""

    KEEPS_ROWS = auto()
    """Each row of its results is computed from the same row of its operands."""
    MOVES_ROWS = auto()
    NONE = auto()
    """It has no result that is worth following."""


@dataclass
class _State:
    """What is known about a followed tensor."""

    in_order: bool
    """Whether row i belongs to sample i. Its variants can then be made when they are needed."""
    is_part: bool = False
    """Whether it has only some samples, which were chosen by their position."""
    of_outputs: bool = False
    """Whether it was computed from the outputs of a model."""
    is_ranking: bool = False
    """Whether it orders all samples by a value. That is harmless until it is cut or compared."""
    is_selection: bool = False
    """Whether it depends on a comparison of samples with each other."""
    variants: Sequence[torch.Tensor] = ()
    offsets: Sequence[int] = ()
    """The difference between its version and theirs, which only a missed change alters."""


class _States:
    """The followed tensors, which may be freed. torch's WeakIdKeyDictionary would add a tenth to the checks' cost."""

    def __init__(self) -> None:
        self._by_id: dict[int, tuple[weakref.ref[torch.Tensor], _State]] = {}

    def __setitem__(self, tensor: torch.Tensor, state: _State) -> None:
        by_id, key = self._by_id, id(tensor)
        by_id[key] = weakref.ref(tensor, lambda _: by_id.pop(key, None)), state

    def __getitem__(self, tensor: torch.Tensor) -> _State:
        return self._by_id[id(tensor)][1]

    def __contains__(self, tensor: torch.Tensor) -> bool:
        return id(tensor) in self._by_id

    def tensors(self) -> list[torch.Tensor]:
        return [tensor for held, _ in [*self._by_id.values()] if (tensor := held()) is not None]

    def discard(self, tensor: torch.Tensor) -> None:
        self._by_id.pop(id(tensor), None)

    def clear(self) -> None:
        self._by_id.clear()


class Mixing:
    """Follows one batch from the loader to the model's arguments and into the loss."""

    active: ClassVar["Mixing | None"] = None

    def __init__(self, batch: Any, samples: int, effects: dict[Any, _Effect], compared: bool, thorough: bool) -> None:
        """Starts to follow a batch.

        effects   is kept between batches, and is empty at first
        thorough  whether the model's outputs are followed too, and all operations run with variants
        """
        self._thorough, self._eager = thorough, ExitStack()
        self.transposed = False
        """Whether the loop may have moved the samples to the second dimension of the latest model's arguments."""
        self._in_order = True
        # The statistics that have become Python numbers.
        self._numbers: list[float] = []
        self._states = _States()
        self._samples, self._effects, self._repeats = samples, effects, _MAX_REPEATS
        self._new: dict[Any, _Effect] = {}
        self._problem: str | None = None
        self.noise: set[int] | None = set() if compared else None
        """Checksums of the values that the loop gave to each sample from elsewhere, if the ranks compare them."""
        self.parts: Parts | None = Parts(samples)
        """None once the batch is no longer followed."""
        # The nodes that took a mixed operand, and whether they only scale by it.
        self._nodes: dict[Any, bool] = {}
        self._weights: set[tuple[float, ...]] = set()
        found = self._batch = [each for each in tensors(batch) if each.ndim]
        if Mixing.active is None and samples > 1 and all(_is_ordinary(each) and len(each) == samples for each in found):
            Mixing.active = self
            for each in found:
                self._states[each] = _State(in_order=True)
            self.resume()

    def pause(self, arguments: Any = None) -> None:
        """Examines a model's arguments, and gives all tensors their own class until `resume`."""
        _set_class(self._states.tensors(), torch.Tensor)
        self._eager.close()
        found = [] if arguments is None else list(tensors(arguments))
        given = [each for each in found if each.ndim and each in self._states]
        moved = [each for each in given if not self._states[each].in_order]
        self._in_order = not moved
        # Views of the samples that were concatenated have a multiple of their rows.
        self.transposed = any(
            not self._states[x].is_part and (len(x) % self._samples or len(x) == self._samples) for x in moved
        )
        if torch.is_grad_enabled():
            if any(map(self._is_mixed, given)):
                self._problem = "the loop computes the model's input for one sample from other samples, as mixup does"
            self._note_noise(found)
        if self.parts:
            self.parts.enter_model(next((len(each) for each in given if self._states[each].is_part), None))

    def leave_model(self, output: Any, eager: bool) -> None:
        """Follows a model's outputs. With `eager`, the loss shows its operations even if the script has compiled it."""
        if eager:
            self._eager.close()
            self._eager.enter_context(torch.compiler.set_stance("force_eager"))
        if self.parts:
            self.parts.leave_model()
            for each in tensors(output) if self._thorough and self._in_order and Mixing.active is self else ():
                if _is_dense(each) and each not in self._states and _has_samples(each, self._samples):
                    self._states[each] = _State(in_order=True, of_outputs=True)
        self.resume()

    def resume(self) -> None:
        _set_class(self._states.tensors(), _Followed)

    def add(self, terms: Sequence[Term]) -> None:
        """Takes the terms of a loss before its backward pass."""
        if self.parts and (factors := self.parts.add(terms)):
            self._weights |= Observed.sums(each for each in factors if each not in self._states)

    def observed(self) -> Observed:
        """Returns the weights of the samples that do not come from the batch."""
        with torch._C.DisableTorchFunctionSubclass():
            return Observed(self._weights, Observed.sums(self._batch) if self._weights else set())

    def problem(self, losses: Sequence[torch.Tensor], weighted: bool) -> str | None:
        """Returns how the samples were mixed, or None.

        weighted  whether the script has stated what its weights are divided by
        """
        nodes = self._nodes
        if nodes and any(node in nodes and not (nodes[node] and weighted) for node in walk(x.grad_fn for x in losses)):
            return self._problem or (
                "the loss uses a statistic of the batch, such as class weights, a mean reward or a median that selects "
                "hard examples (compute it from the global batch, which `run.gather` returns)"
            )
        return self._problem

    def close(self) -> None:
        self._forget()
        self._eager.close()
        self._nodes = {}
        if len(self._effects) < _MAX_EFFECTS:
            self._effects |= self._new
        if Mixing.active is self:
            Mixing.active = None

    def _forget(self) -> None:
        _set_class(self._states.tensors(), torch.Tensor)
        self._states.clear()
        self.parts = None

    @torch.compiler.disable
    def call(self, function: Any, args: Any, kwargs: Any) -> Any:
        """Runs an operation, and if it may move rows, its variants."""
        leaves, spec = tree_flatten((args, kwargs))
        operands = [each for each in leaves if isinstance(each, torch.Tensor)]
        name = f"{getattr(function, '__module__', '')}.{getattr(function, '__name__', '')}"
        followed: list[torch.Tensor] = [each for each in operands if type(each) is _Followed]
        _set_class(followed, torch.Tensor)
        for each in followed if _ESCAPING.search(name) else ():
            # The outputs share no memory with the batch.
            if each in self._states and not self._states[each].of_outputs:
                self._forget()
            self._states.discard(each)
        known = [each for each in followed if each in self._states]
        try:
            with torch._C.DisableTorchFunctionSubclass():
                in_order = all(self._states[each].in_order for each in known)
                key = function, in_order, *(_kind_of(each, known) for each in leaves)
                effect, variants = None if self._thorough else self._effects.get(key), []
                if effect is None or (effect is _Effect.MOVES_ROWS and self._repeats > 0):
                    variants = self._vary(function, name, leaves, spec) if all(map(self._can_vary, operands)) else []
                    self._repeats -= bool(effect and variants)
                if self.noise is not None:
                    self._note_noise(x for x in operands if any(self._takes_noise(name, y, x) for y in known))
                versions = {each: version(each) for each in known}
            # Without a followed leaf, the tensor is in another kind of container, and would call this method again.
            with nullcontext() if followed else torch._C.DisableTorchFunctionSubclass():
                result = function(*args, **kwargs)
            results = [each for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
            with torch._C.DisableTorchFunctionSubclass():
                # A hook that `backward` runs may have ended the following.
                known = [each for each in known if each in self._states]
                self._note_nodes(name, known, results)
                cuts = in_order and len(known) == len(operands) == 1 and _cuts(name, leaves)
                new = [
                    real
                    for real, *others in zip(results, *variants, strict=False)
                    # An operand that was changed in place keeps its variants, or stays without them.
                    if not any(real is each for each in operands) and self._follow(real, others, known, effect, cuts)
                ]
                followed += new
                if variants or (effect is None and not self._thorough):
                    changed = [each for each in known if version(each) != versions[each]]
                    # An index that is not from the batch may have another order next time.
                    indexed = _INDEXING.search(name) and not all(map(torch.is_floating_point, operands))
                    self._learn(key, new + changed if variants else [], in_order and not (indexed and operands[1:]))
                if known and (effect is None or any(self._states[each].is_selection for each in known)):
                    followed += self._note_selections(name, leaves, known, result)
            return result
        finally:
            _set_class([each for each in followed if each in self._states], _Followed)

    def _can_vary(self, operand: torch.Tensor) -> bool:
        if self._thorough and (operand.requires_grad or (operand in self._states and self._states[operand].of_outputs)):
            return _is_dense(operand) and operand.numel() <= _MAX_ACTIVATIONS
        return _is_ordinary(operand)

    def _note_nodes(self, name: str, known: list[torch.Tensor], results: list[torch.Tensor]) -> None:
        if nodes := [each.grad_fn for each in results if each.grad_fn]:
            # A single factor is a count or a weight of the loss, which its terms show.
            scales = bool(_SCALING.search(name))
            unseen = (each for each in known if not each.requires_grad or _PIECEWISE.search(name))
            if any(self._is_mixed(each) for each in unseen if each.numel() > 1 or not scales):
                self._nodes |= dict.fromkeys(nodes, scales)

    def _note_selections(
        self, name: str, leaves: list[Any], known: list[torch.Tensor], result: Any
    ) -> list[torch.Tensor]:
        """Marks the results that compare samples with each other, and returns those that are now followed."""
        if type(result) is float and self._is_statistic(known[0]) and abs(result - round(result, 3)) > 1e-6:
            # A round number, such as an accuracy, could equal one of the script's constants.
            self._numbers.append(result)
        covers, first, marked = any(map(self._covers_batch, known)), known[0], []
        numbers = [each for each in leaves if covers and type(each) is float]
        selects = any(self._states[each].is_selection for each in known)
        selects |= any(math.isclose(one, other, rel_tol=1e-5) for one in numbers for other in self._numbers)
        ranks = covers and first.ndim == 1 and first.is_floating_point() and bool(_RANKING.search(name))
        was_ranking = self._states[first].is_ranking and first is leaves[0]
        for real in filter(_is_dense, leaves[:1] if name.endswith("__setitem__") else tree_leaves(result)):
            is_mask, ordered = real.dtype == torch.bool, was_ranking or (ranks and real.dtype == torch.int64)
            compares = is_mask and real.numel() > 1 and covers and any(map(self._is_statistic, known))
            is_selection = selects or compares or (ordered and (is_mask or real.numel() < first.numel()))
            if real.grad_fn and is_selection:
                self._nodes[real.grad_fn] = False
            elif is_selection or ordered:
                if real not in self._states:
                    self._states[real] = _State(in_order=False)
                self._states[real].is_ranking, self._states[real].is_selection = ordered, is_selection
                marked.append(real)
        return marked

    def _follow(
        self, real: torch.Tensor, variants: list[Any], known: list[torch.Tensor], effect: _Effect | None, cuts: bool
    ) -> bool:
        """Records an operation's result, and returns whether anything is known about it."""
        outputs = [each for each in known if self._states[each].of_outputs]
        if not (_is_dense(real) if outputs else _is_ordinary(real)):
            return False
        state = _State(effect is _Effect.KEEPS_ROWS and real.shape[:1] == (self._samples,), of_outputs=bool(outputs))
        state.is_part = any(self._is_part(real, each, cuts) for each in known)
        if variants and all(each.shape == real.shape for each in variants):
            _set_variants(state, real, variants)
        elif outputs and real.ndim:
            # The logits are too large for variants, so these start again at the losses of the samples or tokens.
            lengths = ((self._samples, *accumulate(each.shape, operator.mul)) for each in outputs)
            state.in_order = all(self._states[x].in_order for x in outputs) and all(len(real) in x for x in lengths)
        if is_known := bool(state.in_order or state.is_part or state.variants):
            self._states[real] = state
        return is_known

    def _learn(self, key: Any, results: list[torch.Tensor], may_keep: bool) -> None:
        """Records which of an operation's results are in order, and what it does in later batches."""
        half = self._samples // 2
        for real in results:
            variants = self._variants_of(real) if real.shape[:1] == (self._samples,) else ()
            self._states[real].in_order = bool(variants) and all(
                torch.isclose(real[rows], variant[rows], equal_nan=True).all()
                for variant, rows in zip(variants, (slice(half), slice(half, None)), strict=True)
            )
        if results and may_keep and all(self._states[each].in_order for each in results):
            self._new.setdefault(key, _Effect.KEEPS_ROWS)
        elif any(each.is_floating_point() and not self._states[each].is_part for each in results):
            self._new[key] = _Effect.MOVES_ROWS
        else:
            self._new.setdefault(key, _Effect.NONE)

    def _takes_noise(self, name: str, known: torch.Tensor, other: torch.Tensor) -> bool:
        """Noise is added to the batch, or is the target of the outputs."""
        if (state := self._states[known]).of_outputs:
            return state.in_order and other.shape == known.shape and not _SCALING.search(name)
        return other.ndim == known.ndim and bool(_ADDING.search(name))

    def _note_noise(self, operands: Iterable[torch.Tensor]) -> None:
        if self.noise is not None:
            for each in operands:
                fits = _is_ordinary(each) and each.is_floating_point() and each.shape[:1] == (self._samples,)
                if (
                    fits
                    and each not in self._states
                    and not torch.equal(each[0], each[-1])
                    and len((values := each.flatten()[:64]).unique()) > max(2, len(values) / 2)
                ):
                    # Another rank may have one sample more or less, and then only the first rows are the same.
                    halves = (rows for rows in (len(each) // 2, (len(each) - 1) // 2) if rows > 1)
                    self.noise |= {checksum(each[:rows]) for rows in (len(each), *halves)}

    def _is_part(self, result: torch.Tensor, operand: torch.Tensor, cuts: bool) -> bool:
        if cuts:
            return result.ndim == operand.ndim and 0 < len(result) < self._samples
        return self._states[operand].is_part and result.shape[:1] == operand.shape[:1]

    def _vary(self, function: Any, name: str, leaves: list[Any], spec: Any) -> list[list[torch.Tensor]]:
        """Returns the tensors that an operation gives for each variant, or nothing if it does not apply to them."""
        given = {
            at: variants
            for at, each in enumerate(leaves)
            if isinstance(each, torch.Tensor) and not (at and _INDEXING.search(name) and not each.is_floating_point())
            if (variants := self._variants_of(each, make=True))
        }

        def operand(at: int, variant: int) -> Any:
            # The operation may change its other operands.
            leaf = leaves[at]
            return given[at][variant] if at in given else leaf.clone() if isinstance(leaf, torch.Tensor) else leaf

        results, devices = [], [each.device for each in leaves if isinstance(each, torch.Tensor)]
        with suppress(RuntimeError, ValueError, IndexError), torch.no_grad():
            for variant in range(2 if given else 0):
                args, kwargs = tree_unflatten([operand(at, variant) for at in range(len(leaves))], spec)
                with restored_generators(*devices), restored(x for x in leaves if type(x) is torch.Generator):
                    result = function(*args, **kwargs)
                results.append([each for each in tree_leaves(result) if isinstance(each, torch.Tensor)])
        return results if len(results) == 2 else []

    def _variants_of(self, real: torch.Tensor, make: bool = False) -> Sequence[torch.Tensor]:
        if real not in self._states:
            return ()
        state = self._states[real]
        if state.offsets != [version(real) - version(each) for each in state.variants]:
            state.variants = ()
        if make and state.in_order and not state.variants:
            rows = real.detach().unflatten(0, (self._samples, -1))
            _set_variants(state, real, [rows[indices].flatten(0, 1) for indices in replaced_halves(self._samples)])
        return state.variants

    def _changes(self, real: torch.Tensor) -> list[torch.Tensor]:
        """Returns for each variant where it differs."""
        return [~torch.isclose(real.detach(), each, equal_nan=True) for each in self._variants_of(real)]

    def _covers_batch(self, real: torch.Tensor) -> bool:
        """Returns whether a tensor has values of both halves of the batch."""
        return self._states[real].in_order or (
            real.numel() > 1 and sum(bool(x.any()) for x in self._changes(real)) == 2
        )

    def _is_statistic(self, real: torch.Tensor) -> bool:
        """A maximum changes with only one half."""
        single = real.is_floating_point() and real.numel() == 1
        return any(self._changes(real)) if single else self._is_mixed(real)

    def _is_mixed(self, real: torch.Tensor) -> bool:
        """Other mixed integers than selections are indices and counts, which do no harm."""
        if self._states[real].is_selection or not real.is_floating_point() or not self._variants_of(real):
            return self._states[real].is_selection
        first, second = self._changes(real)
        if real.ndim > 1 and len(real) == self._samples:
            # A sample may take whole values from another. The samples need not be the first dimension, however.
            rows = ([each.movedim(dim, 0).flatten(1).any(1) for each in (first, second)] for dim in range(real.ndim))
            return all((one & other).any() for one, other in rows)
        return bool((first & second).any())


def _set_variants(state: _State, real: torch.Tensor, variants: Sequence[torch.Tensor]) -> None:
    state.variants, state.offsets = variants, [version(real) - version(each) for each in variants]


def _kind_of(operand: Any, followed: list[torch.Tensor]) -> Any:
    """Returns what decides how an operand makes an operation move rows."""
    if isinstance(operand, torch.Tensor):
        return type(operand), operand.dtype, operand.ndim, operand.requires_grad, any(operand is x for x in followed)
    if isinstance(operand, slice):
        return operand.start is None, operand.stop is None, operand.step is None
    return operand if isinstance(operand, int | str | torch.dtype) else type(operand)


def _cuts(name: str, leaves: list[Any]) -> bool:
    """A list of indices may choose the samples by their labels."""
    return bool(_CUTTING.search(name)) or (
        name.endswith("__getitem__") and any(type(each) is slice for each in leaves[1:2])
    )


def _has_samples(output: torch.Tensor, samples: int) -> bool:
    """Returns whether a model's output has a row for each sample. A square one may have time first."""
    is_parameter = output.requires_grad and (output.is_leaf or is_regulariser(output.grad_fn))
    return output.shape[:1] == (samples,) and not (output.ndim > 2 and output.shape[1] == samples) and not is_parameter


def _is_dense(value: Any) -> bool:
    return type(value) in (torch.Tensor, _Followed) and value.layout == torch.strided and not value.is_nested


def _is_ordinary(tensor: torch.Tensor) -> bool:
    with torch._C.DisableTorchFunctionSubclass():
        return _is_dense(tensor) and tensor.numel() <= _MAX_ELEMENTS and not tensor.requires_grad


def _set_class(each: list[torch.Tensor], kind: type) -> None:
    for tensor in each:
        tensor.__class__ = kind
