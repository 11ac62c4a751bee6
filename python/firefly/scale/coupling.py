"""The check that a loss which a custom loop computes from the model's outputs treats each sample on its own."""

import re
from collections.abc import Container, Iterable, Sequence
from itertools import islice
from typing import Any

import torch
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import GradientEdge

from .graph import inputs_of, is_regulariser, walk
from .tree import map_tensors, tensors

__all__ = ["Outputs", "compares_all_pairs", "takes_output"]

# The operations of a cross entropy, whose second derivatives would take several copies of the logits.
_HARMLESS = re.compile(
    "(NllLoss|NllLoss2D|LogSoftmax|View|UnsafeView|ReshapeAlias|Slice|Select|Clone|ToCopy|Transpose|Permute)Back"
)
# Without marked outputs, the search for pairs of samples would continue through the model.
_MAX_LOSS_NODES = 32
# So many different losses are examined, each if it comes again within so many backward passes.
_MAX_LOSSES, _MAX_WAITS = 32, 200


class _Alias(torch.autograd.Function):
    """Separates an output from the hooks that `fully_shard` has put on it, which must run only once."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.detach()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return gradients[0]


class Outputs:
    """The outputs of the latest forward passes."""

    def __init__(self) -> None:
        self._shapes: dict[Any, torch.Size] = {}
        # The operations of each loss so far, and whether it has been examined.
        self._examined: dict[frozenset[str], bool] = {}
        self._waits = 0

    @property
    def wants_marks(self) -> bool:
        """Whether a loss that began after the first steps is still to be examined."""
        return self._waits > 0

    def clear(self) -> None:
        self._shapes = {}

    def note_examined(self, operations: frozenset[str]) -> None:
        self._examined[operations] = True

    def later_coupling(self, operations: frozenset[str], losses: Sequence[torch.Tensor], samples: int) -> str | None:
        """Like `coupling`, after the first steps. A loss with new operations is examined when it comes again."""
        self._waits -= self.wants_marks
        # The first step has run compiled code eagerly, and marks would make torch compile it again.
        is_new = operations not in self._examined and "CompiledFunctionBackward" not in operations
        if is_new and len(self._examined) < _MAX_LOSSES:
            self._examined[operations], self._waits = False, _MAX_WAITS
        if self._examined.get(operations, True) or not self._shapes:
            self._shapes = {}
            return None
        self.note_examined(operations)
        self._waits *= not all(self._examined.values())
        return self.coupling(losses, samples)

    def mark(self, arguments: Any, output: Any) -> Any:
        """Returns `output` with tensors at which the examination of a loss stops."""
        # The gradients of earlier outputs would have to pass through this model.
        if any(tensor.grad_fn for tensor in tensors(arguments)):
            self._shapes.clear()

        def marked(tensor: torch.Tensor) -> torch.Tensor:
            if tensor.grad_fn and tensor.numel() > 1 and not is_regulariser(tensor.grad_fn):
                tensor = _Alias.apply(tensor)
                self._shapes[tensor.grad_fn] = tensor.shape
            return tensor

        return map_tensors(marked, output)

    def coupling(self, losses: Sequence[torch.Tensor], samples: int) -> str | None:
        """Returns how the losses couple the samples of a batch, or None."""
        shapes, self._shapes = self._shapes, {}
        if samples == 1:
            return None
        roots = [loss.grad_fn for loss in losses]
        nodes = list(walk(roots, shapes))
        if compares_all_pairs(roots, samples, shapes):
            return "the loss compares each sample with all others, as a contrastive loss does"
        used = {source: shapes[source] for node in nodes for source, _ in node.next_functions if source in shapes}
        before = [
            node for node in nodes if node._input_metadata and torch.Size(node._input_metadata[0].shape).numel() > 1
        ]
        # The backward pass of a custom function, such as compiled code, may not be repeatable.
        opaque = any(isinstance(node, BackwardCFunction) for node in nodes)
        if not used or opaque or losses[0].numel() > 1 or all(_HARMLESS.match(node.name()) for node in before):
            return None
        try:
            coupled = _has_cross_derivatives(losses[0], used, samples)
        except RuntimeError:
            # Some operations have no second derivative.
            return None
        return "the loss of one sample depends on the outputs for the others" if coupled else None


def compares_all_pairs(roots: Iterable[Any], samples: int, stop: Container[Any] = ()) -> bool:
    return samples > 1 and any(_pairs_samples(node, samples) for node in islice(walk(roots, stop), _MAX_LOSS_NODES))


def takes_output(node: Any) -> bool:
    """Returns whether a node is part of a loss that is computed from marked outputs, and not part of the model."""
    return any(each.name().startswith(_Alias.__name__) for each in islice(walk([node]), _MAX_LOSS_NODES))


def _pairs_samples(node: Any, samples: int) -> bool:
    """Returns whether a node makes a matrix of all pairs. That also finds pairs with targets, which have no gradient."""
    if not node._input_metadata or tuple(node._input_metadata[0].shape[:2]) != (samples, samples):
        return False
    if node.name().startswith(("MmBack", "CdistBack")):
        return not any(is_regulariser(source) for source, _ in node.next_functions if source)
    broadcast = all(shape[:2] in ((samples, 1), (1, samples)) for shape in inputs_of(node))
    return node.name().startswith(("Mul", "Sub", "Add", "Expand")) and broadcast


def _has_cross_derivatives(loss: torch.Tensor, shapes: dict[Any, torch.Size], samples: int) -> bool:
    """Returns whether the gradient of one sample depends on another's output. Otherwise that derivative is exactly 0."""
    edges = [GradientEdge(node, 0) for node in shapes]
    with torch.enable_grad():
        gradients = torch.autograd.grad(loss, edges, create_graph=True, allow_unused=True)

    def spreads(gradient: torch.Tensor, dim: int) -> bool:
        rows = gradient.movedim(dim, 0).reshape(gradient.shape[dim], -1)
        row = rows[rows.detach().nan_to_num().abs().amax(1).argmax()]
        direction = torch.arange(1, len(row) + 1, device=row.device).sin().to(row.dtype)
        for second in torch.autograd.grad(row, edges, direction, retain_graph=True, allow_unused=True):
            if second is not None and second.shape[dim : dim + 1] == (len(rows),):
                reached = second.nan_to_num().movedim(dim, 0).reshape(len(rows), -1).ne(0).any(1)
                # A sample may have several rows.
                if int(reached.sum()) > len(rows) // samples:
                    return True
        return False

    for gradient in gradients:
        if gradient is not None and gradient.requires_grad:
            # The samples are the first dimension, or the second in models that put time first.
            time_first = gradient.ndim > 2 and len(gradient) != samples == gradient.shape[1]
            dims = [0] * (len(gradient) % samples == 0) + [1] * time_first
            if dims and all(spreads(gradient, dim) for dim in dims):
                return True
    return False
