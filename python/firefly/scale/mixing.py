"""The check that a training loop does not mix a batch's samples without gradients, as mixup or a normalisation does.

Such operations leave no trace in the autograd graph. So during the first batch, each operation on it also runs on two
variants, in each of which one half of the samples is replaced. A value that differs in both depends on both halves.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any, ClassVar

import torch
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten
from torch.utils.weak import WeakIdKeyDictionary

from .dataflow import version
from .terms import walk
from .tree import tensors

__all__ = ["Mixing", "replaced_halves"]

# Larger tensors are not followed, because their variants might not fit into memory.
_MAX_ELEMENTS = 1 << 26
# The variants use the real indices. Sorting the samples by length would otherwise look like mixing them.
_INDEXING = re.compile("item__|index|gather|scatter|take|select|repeat|pack")
# These can change a tensor without changing its version.
_ESCAPING = re.compile("numpy|__array__|dlpack|data_ptr|storage|distributed|c10d")
_SCALING = re.compile("mul|div")


def replaced_halves(samples: int) -> list[list[int]]:
    """Returns the indices of the samples in the two variants of a batch."""
    half = samples // 2
    return [[at if at < half else 0 for at in range(samples)], [-1 if at < half else at for at in range(samples)]]


class _Followed(torch.Tensor):
    """The class that a tensor has while it has variants."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling() or Mixing.active is None:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **(kwargs or {}))
        return Mixing.active.call(function, args, kwargs or {})


class Mixing:
    """Follows one batch from the loader to the model's arguments and into the loss."""

    active: ClassVar["Mixing | None"] = None

    def __init__(self, batch: Any, samples: int) -> None:
        # For each tensor: its variants, and the difference of their versions, which only a missed change alters.
        self._variants = WeakIdKeyDictionary()
        self._samples = samples
        self._problem: str | None = None
        # The nodes that took a mixed operand, and whether they only scale by it.
        self._nodes: dict[Any, bool] = {}
        found = [each for each in tensors(batch) if each.ndim]
        if Mixing.active is None and samples > 1 and all(_is_ordinary(each) and len(each) == samples for each in found):
            Mixing.active = self
            for each in found:
                self._follow(each, [each[indices] for indices in replaced_halves(samples)])
            self.resume()

    def pause(self, arguments: Any = ()) -> None:
        """Examines a model's arguments, and gives all tensors their own class until `resume`."""
        _set_class(self._variants, torch.Tensor)
        if any(each.ndim and self._is_mixed(each) for each in tensors(arguments)):
            self._problem = "the loop computes the model's input for one sample from other samples, as mixup does"

    def resume(self) -> None:
        _set_class(self._variants, _Followed)

    def close(self, losses: Sequence[torch.Tensor] = (), weighted: bool = False) -> str | None:
        """Stops following. Returns how the samples were mixed, or None.

        weighted  whether the script has stated what its weights are divided by
        """
        self.pause()
        self._variants.clear()
        nodes, self._nodes = self._nodes, {}
        if Mixing.active is self:
            Mixing.active = None
        if any(node in nodes and not (nodes[node] and weighted) for node in walk(loss.grad_fn for loss in losses)):
            return self._problem or "the loss uses a statistic of the batch, such as class weights or a mean reward"
        return self._problem

    @torch.compiler.disable
    def call(self, function: Any, args: Any, kwargs: Any) -> Any:
        """Runs an operation, and if it needs no gradient, its variants."""
        leaves, spec = tree_flatten((args, kwargs))
        operands = [each for each in leaves if isinstance(each, torch.Tensor)]
        name = f"{getattr(function, '__module__', '')}.{getattr(function, '__name__', '')}"
        if _ESCAPING.search(name):
            self.pause()
            self._variants.clear()
        followed: list[torch.Tensor] = [each for each in operands if type(each) is _Followed]
        _set_class(followed, torch.Tensor)
        try:
            with torch._C.DisableTorchFunctionSubclass():
                variants = self._vary(function, name, leaves, spec) if all(map(_is_ordinary, operands)) else []
            # Without a followed leaf, the tensor is in another kind of container, and would call this method again.
            with nullcontext() if followed else torch._C.DisableTorchFunctionSubclass():
                result = function(*args, **kwargs)
            results = [each for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
            if nodes := [each.grad_fn for each in results if type(each) is not _Followed and each.grad_fn]:
                # A single factor is a count or a weight of the loss, which its terms show.
                scales = bool(_SCALING.search(name))
                if any(self._is_mixed(each) for each in followed if each.numel() > 1 or not scales):
                    self._nodes |= dict.fromkeys(nodes, scales)
            for real, *others in zip(results, *variants, strict=False) if variants else ():
                # An operand that was changed in place keeps its variants, or stays without them.
                new = not any(real is each for each in operands)
                if new and _is_ordinary(real) and all(each.shape == real.shape for each in others):
                    followed.append(self._follow(real, others))
            return result
        finally:
            _set_class([each for each in followed if each in self._variants], _Followed)

    def _vary(self, function: Any, name: str, leaves: list[Any], spec: Any) -> list[list[torch.Tensor]]:
        """Returns the tensors that an operation gives for each variant, or nothing if it does not apply to them."""
        given = {
            at: variants
            for at, each in enumerate(leaves)
            if isinstance(each, torch.Tensor) and not (at and _INDEXING.search(name) and not each.is_floating_point())
            if (variants := self._variants_of(each))
        }

        def operand(at: int, variant: int) -> Any:
            # The operation may change its other operands.
            leaf = leaves[at]
            return given[at][variant] if at in given else leaf.clone() if isinstance(leaf, torch.Tensor) else leaf

        results = []
        with suppress(RuntimeError, ValueError, IndexError):
            for variant in range(2 if given else 0):
                args, kwargs = tree_unflatten([operand(at, variant) for at in range(len(leaves))], spec)
                with _same_random_numbers(leaves):
                    result = function(*args, **kwargs)
                results.append([each for each in tree_leaves(result) if isinstance(each, torch.Tensor)])
        return results if len(results) == 2 else []

    def _follow(self, real: torch.Tensor, variants: list[torch.Tensor]) -> torch.Tensor:
        self._variants[real] = variants, [version(real) - version(each) for each in variants]
        return real

    def _variants_of(self, real: torch.Tensor) -> list[torch.Tensor]:
        variants, offsets = self._variants.get(real, ([], []))
        return variants if offsets == [version(real) - version(each) for each in variants] else []

    def _is_mixed(self, real: torch.Tensor) -> bool:
        """Mixed integers are indices and counts, which do no harm."""
        if not (variants := self._variants_of(real)) or not real.is_floating_point():
            return False
        first, second = (~torch.isclose(real.detach(), each, equal_nan=True) for each in variants)
        if real.ndim > 1 and len(real) == self._samples:
            # A sample may take whole values from another. The samples need not be the first dimension, however.
            rows = ([each.movedim(dim, 0).flatten(1).any(1) for each in (first, second)] for dim in range(real.ndim))
            return all((one & other).any() for one, other in rows)
        return bool((first & second).any())


def _is_ordinary(tensor: torch.Tensor) -> bool:
    with torch._C.DisableTorchFunctionSubclass():
        dense = tensor.layout == torch.strided and not tensor.is_nested and tensor.numel() <= _MAX_ELEMENTS
        return type(tensor) in (torch.Tensor, _Followed) and dense and not tensor.requires_grad


def _set_class(each: Any, kind: type) -> None:
    for tensor in list(each):
        tensor.__class__ = kind


@contextmanager
def _same_random_numbers(operands: list[Any]) -> Iterator[None]:
    devices = list({each.device for each in operands if isinstance(each, torch.Tensor) and not each.is_cpu})
    with torch.random.fork_rng(devices, device_type=devices[0].type if devices else "cuda"), ExitStack() as stack:
        for each in operands:
            if isinstance(each, torch.Generator):
                stack.callback(each.set_state, each.get_state())
        yield
