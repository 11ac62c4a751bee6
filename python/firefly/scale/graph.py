"""Reading an autograd graph: its nodes, their shapes and their constant operands."""

import math
import re
from collections.abc import Container, Iterable, Iterator
from itertools import islice, takewhile
from typing import Any

import torch
from torch import nn

from .tree import whole

__all__ = [
    "chain",
    "constant_factor",
    "constant_operand",
    "dimensions",
    "first_dimension",
    "head_of",
    "inputs_of",
    "is_regulariser",
    "number",
    "row_of",
    "signed",
    "source_of",
    "walk",
]

_IN_REGULARISERS = re.compile(
    "(Add|Sub|Rsub|Mul|Div|Neg|Pow|Sqrt|Abs|Log|Log1P|Exp|Softplus|Relu|Sum|Mean|Mm|Norm|LinalgVectorNorm|MseLoss|Cat"
    "|Std|Var|Sigmoid|Tanh|Reciprocal|Select|Slice|Unbind|Squeeze|Unsqueeze|Dot|Bmm|Clamp.*|Hardtanh|Softmax"
    "|Stack|View|UnsafeView|ReshapeAlias|T|Transpose|Permute|ToCopy|Clone|Redistribute|_ToTorchTensor)Back"
)
_LAYERS = re.compile("(Addmm|Mm|Mv|Bmm|Convolution|Stack|Cat)Back")
# These can join the outputs of several heads, of which another part of the batch may use others.
_JOINING = re.compile("(IndexPut.*|IndexAdd|IndexCopy|.*Scatter.*|Stack|Cat|Where)Back|.*CopySlices")
_SELECTING = re.compile("(Index|IndexSelect|MaskedSelect)Back")
_MAX_HEAD_NODES = 24


def walk(roots: Iterable[Any], stop: Container[Any] = ()) -> Iterator[Any]:
    """Yields the nodes that `roots` depend on, nearest first, without those at or behind `stop`."""
    nodes = [root for root in roots if root is not None and root not in stop]
    seen = set(nodes)
    for node in nodes:
        yield node
        for source, _ in node.next_functions:
            if source is not None and source not in seen and source not in stop:
                seen.add(source)
                nodes.append(source)


def inputs_of(node: Any) -> list[torch.Size]:
    """Returns the shapes of a node's inputs that need gradients."""
    return [torch.Size(source._input_metadata[index].shape) for source, index in node.next_functions if source]


def number(value: Any) -> float:
    with torch.no_grad():
        return float(whole(value))


def source_of(node: Any) -> Any:
    return next((source for source, _ in node.next_functions if source), None)


def chain(node: Any) -> Iterator[Any]:
    while node is not None:
        yield node
        node = source_of(node)


def signed(saved: int) -> int:
    """Nodes return their saved integers without a sign."""
    return saved - (1 << 64) if saved >= 1 << 63 else saved


def dimensions(node: Any) -> set[int]:
    """Returns the dimensions of its input along which a node works."""
    dims = getattr(node, "_saved_dim", None)
    if dims is None or not (rank := len(inputs_of(node)[0])):
        return set()
    return {signed(dim) % rank for dim in ([dims] if isinstance(dims, int) else dims)}


def first_dimension(node: Any, *operations: str) -> tuple[int, ...]:
    """Returns the shape of a node's input if the node applies one of `operations` along its first dimension."""
    applies = node.name().partition("Backward")[0] in operations and 0 in dimensions(node)
    return tuple(inputs_of(node)[0]) if applies else ()


def row_of(node: Any, samples: int) -> tuple[int, ...]:
    """Returns the shape of the tensor of which a node uses only one sample, as in a Python loop over the batch."""
    for each in islice(takewhile(lambda each: not _LAYERS.match(each.name()), chain(node)), 12):
        is_row = each.name().startswith("SliceBack") and samples > 1 == each._input_metadata[0].shape[0]
        if (shape := first_dimension(each, "Select", "Unbind", *["Slice"] * is_row))[:1] == (samples,):
            source = source_of(each)
            other = source.name().startswith("Stack") or first_dimension(source, "Mean", "Sum")
            return () if other or samples == 1 == math.prod(shape[1:2]) else shape
    return ()


def head_of(root: Any) -> tuple[torch.Tensor | None, bool, bool]:
    """Returns the parameter nearest to a term of a loss, whether the term selects rows, and whether it omits any."""
    head, selected, omits = None, False, False
    for node in islice(walk([root]), _MAX_HEAD_NODES):
        adds_terms = node.name().startswith("AddBack") and not node._input_metadata[0].shape
        if adds_terms or _JOINING.match(node.name()):
            break
        head = getattr(node, "variable", None) if head is None else head
        if _SELECTING.match(node.name()) and not hasattr(source_of(node), "variable"):
            selected, omits = True, omits or node._input_metadata[0].shape[:1] != list(inputs_of(node)[0][:1])
    return head, selected, omits


def is_regulariser(root: Any) -> bool:
    """Returns whether a node is computed from parameters and constants alone."""
    for node in walk([root]):
        known = (
            isinstance(node.variable, nn.Parameter)
            if hasattr(node, "variable")
            else _IN_REGULARISERS.match(node.name())
        )
        if not known:
            return False
        # An operand without a gradient is data if it is multiplied as a matrix, or enlarges the result.
        if len(shapes := inputs_of(node)) < len(node.next_functions) and (
            node.name().startswith(("Mm", "Bmm", "Dot"))
            or torch.Size(node._input_metadata[0].shape).numel() > shapes[0].numel()
        ):
            return False
    return True


def constant_operand(node: Any) -> Any:
    """Returns the constant operand of a product or quotient: a tensor, a Python number, or None if unknown."""
    if len(inputs_of(node)) > 1:
        return None
    second = "tensor" if node.name().startswith("DotBack") else "other"
    return _saved(node, second if node.next_functions[0][0] else "self")


def constant_factor(node: Any) -> Any:
    """Returns what a node scales the elements of its input by, if that has no gradient."""
    name = node.name()
    if name.startswith("BinaryCrossEntropy"):
        return _saved(node, "weight")
    if name.startswith("WhereBack"):
        return _saved(node, "condition")
    return constant_operand(node) if name.startswith(("MulBack", "DivBack", "DotBack")) else None


def _saved(node: Any, side: str) -> Any:
    saved: Any = getattr(node, f"_raw_saved_{side}", None)
    # It may have been dropped, or reading it would run a checkpointed layer again.
    if (hook := getattr(saved, "unpack_hook", None)) and (saved.data is None or "checkpoint" in hook.__module__):
        return None
    value = getattr(node, f"_saved_{side}")
    if type(value) is torch.Tensor and not value.ndim and value.dtype in (torch.int64, torch.float64):
        # torch stores a Python number as a tensor, which only its rules for promoting types reveal.
        narrow = torch.empty((), dtype=torch.float16 if value.is_floating_point() else torch.int8)
        return value.item() if torch.result_type(value, narrow) == narrow.dtype else value
    return value
