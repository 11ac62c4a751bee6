"""A cheap signature of what a forward pass computes. A new one may mean that the model has begun to mix samples.

It is the number of autograd nodes that the pass creates, which torch counts anyway. Operations on the inputs create no
node, so the signature also has the first of those. Compiled code instead shows a new branch by compiling again.
"""

import weakref
from typing import Any, ClassVar

import torch
from torch._dynamo.utils import counters

from .tree import tensors

__all__ = ["Signature"]

# This bounds the cost in a frozen backbone, all of whose activations are computed from the inputs without gradients.
_MAX_OPERATIONS = 24


class _Traced(torch.Tensor):
    """The class that an input, or a tensor without gradients that is computed from one, has during a forward pass."""

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        active, name = Signature.active, getattr(function, "__name__", "")
        # A copy would keep this class, and another subclass needs its own method.
        if active and (len(types) > 1 or name in ("__reduce_ex__", "__deepcopy__")):
            active.stop_tracing()
            return function(*args, **(kwargs or {}))
        with torch._C.DisableTorchFunctionSubclass():
            result = function(*args, **(kwargs or {}))
            if active and type(result) in (torch.Tensor, _Traced, tuple):
                active.add(name, result)
        return result


class Signature:
    """Records from its creation until `finish`."""

    active: ClassVar["Signature | None"] = None

    def __init__(self, inputs: Any, compiled: bool) -> None:
        """The class of a traced tensor would make `compiled` code compile again."""
        self._operations: list[str] = []
        self._traced: list[weakref.ref[torch.Tensor]] = []
        self._first = torch.autograd._get_sequence_nr()
        if not compiled and Signature.active is None:
            Signature.active = self
            self._trace(inputs)

    def add(self, operation: str, result: Any) -> None:
        self._operations.append(operation)
        if len(self._operations) < _MAX_OPERATIONS:
            self._trace(result)
        else:
            self.stop_tracing()

    def stop_tracing(self) -> None:
        for tensor in (each for held in self._traced if (each := held()) is not None):
            tensor.__class__ = torch.Tensor
        if Signature.active is self:
            Signature.active, self._traced = None, []

    def finish(self) -> tuple[Any, ...]:
        self.stop_tracing()
        return torch.autograd._get_sequence_nr() - self._first, counters["stats"]["unique_graphs"], *self._operations

    def _trace(self, values: Any) -> None:
        for tensor in tensors(values):
            if type(tensor) is torch.Tensor and not tensor.requires_grad:
                tensor.__class__ = _Traced
                self._traced.append(weakref.ref(tensor))
