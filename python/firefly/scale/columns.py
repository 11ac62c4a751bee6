"""Finds where a loss reduces the samples before its last operation, as `x.mean(0).sum()` does.

That reduction decides whether the loss is a mean or a sum. The graph has only shapes to tell the samples from other
dimensions.
"""

import math
import re
from typing import Any, NamedTuple

from .graph import dimensions, inputs_of, is_regulariser, row_of, source_of, walk

__all__ = ["Columns", "couples", "find_columns"]

_LINEAR = re.compile(
    "(Add|Sub|Rsub|Neg|Mul|Div|Dot|Sum|Mean|Select|Slice|Index|IndexSelect|Gather|Unbind|Split.*|Cat|Stack|Squeeze"
    "|Unsqueeze|View|UnsafeView|ReshapeAlias|T|Transpose|Permute|Flip|Where|ToCopy|Clone|Alias)Back"
)
_ALONG_DIMENSIONS = re.compile(
    "(Mean|Sum|Nansum|Max|Min|Amax|Amin|Median|Norm|LinalgVectorNorm|Std|Var|Logsumexp|Prod)Back"
)
# The search for reductions over the samples ends at the model's output or its layers, or after so many nodes.
_ENDS_LOSS = re.compile("_|(Addmm|Bmm|Convolution)Back")
_MAX_AFTER_COLUMNS = 24


class Columns(NamedTuple):
    """A reduction over the samples whose result is not yet a scalar."""

    operation: str
    """Mean, Sum, or the name of one that is not linear."""
    rows: int
    is_certain: bool
    """False if the shapes also allow that it was taken within each sample."""


def _columns(node: Any, samples: int) -> Columns | None:
    name, shapes = node.name().partition("Backward")[0], inputs_of(node)
    if name == "Mm" and not node.next_functions[0][0] and node._input_metadata[0].shape[0] == 1:
        return Columns("Sum", samples, False) if shapes[0][0] == samples > 1 else None
    if not _ALONG_DIMENSIONS.match(node.name()) or not (dims := dimensions(node)) or row_of(node, samples):
        return None
    operation, shape, source = name.replace("Nansum", "Sum"), shapes[0], source_of(node)
    count, selected = math.prod(shape[dim] for dim in dims), source.name().startswith("IndexBack")
    stacked = source.name().startswith("StackBack") and not source._saved_dim
    # The rows may also be tokens.
    rows_fit = shape[0] == samples or (samples > 1 and not stacked and (selected or not shape[0] % samples))
    if samples > 1 and shape[1:2] == (samples,):
        # Time may come first, or the width may equal the number of samples.
        moved = stacked or source.name().startswith(("TBack", "TransposeBack", "PermuteBack"))
        if shape[0] != samples:
            return Columns(operation, count, 0 in dims or moved or not rows_fit) if 1 in dims else None
        if moved and dims & {0, 1}:
            return Columns(operation, count, dims >= {0, 1})
    return Columns(operation, count, True) if 0 in dims and rows_fit else None


def find_columns(root: Any, samples: int) -> tuple[dict[Any, Columns], dict[Any, list[bool]]] | None:
    """Returns the reductions over the samples, if a scalar depends on the samples only through them.

    The second result has the nodes that follow them, and which of their inputs do."""
    found, nodes = dict[Any, Columns](), [root]
    for node in nodes:
        for source, _ in node.next_functions:
            if source is None or source in nodes or hasattr(source, "variable"):
                continue
            # After a reduction over the samples, another length may equal their number.
            if (columns := _columns(source, samples)) and not find_columns(source, samples):
                found[source] = columns
            elif _ENDS_LOSS.match(source.name()) or len(nodes) > _MAX_AFTER_COLUMNS:
                return None
            else:
                nodes.append(source)
    below = {source for node in found for source, _ in node.next_functions}
    after = {}
    for node in nodes if found else ():
        sources = [source for source, _ in node.next_functions]
        if any(varying := [not found.keys().isdisjoint(walk([each], below)) for each in sources]):
            after[node] = varying
            if not all(varies or is_regulariser(each) for each, varies in zip(sources, varying, strict=True)):
                return None
    return (found, after) if found else None


def couples(node: Any, varying: list[bool]) -> bool:
    """Returns whether a node is not linear in those of its inputs that depend on the samples."""
    name = node.name()
    if name.startswith(("MulBack", "DotBack")):
        return all(varying)
    return varying[1:] == [True] if name.startswith("DivBack") else not _LINEAR.match(name)
