"""The number of terms in a mean loss: expected from a batch's labels, or read from the loss's autograd graph."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

__all__ = ["count_labels", "denominators", "shifts_labels"]

IGNORE_INDEX = -100
_LABEL_KEYS = ("shift_labels", "labels", "label", "targets", "target")
_CAUSAL_CLASSES = ("CausalLM", "LMHead", "ConditionalGeneration")
_MEAN_REDUCTION, _SUM_REDUCTION = 1, 2
_SELECTIONS = ("IndexBackward", "MaskedSelectBackward")


def shifts_labels(model: nn.Module) -> bool:
    """Returns whether the model is a Hugging Face causal language model, which never predicts the first label."""
    for module in model.modules():
        config = vars(module).get("config")
        if hasattr(config, "is_encoder_decoder") or hasattr(config, "model_type"):
            causal = any(word in type(module).__name__ for word in _CAUSAL_CLASSES)
            return causal and not getattr(config, "is_encoder_decoder", False)
    return False


def count_labels(batch: Any, shifted: bool) -> int | None:
    """Returns the number of integer labels other than -100, or None if the batch has no integer labels."""
    if isinstance(batch, Mapping):
        key = next((key for key in _LABEL_KEYS if batch.get(key) is not None), None)
        labels, shifted = batch[key] if key else None, shifted and key == "labels"
    elif isinstance(batch, tuple | list) and len(batch) > 1:
        labels, shifted = batch[-1], False
    else:
        return None
    if not isinstance(labels, torch.Tensor) or labels.dtype not in (torch.int64, torch.int32):
        return None
    return int(((labels[..., 1:] if shifted and labels.ndim > 1 else labels) != IGNORE_INDEX).sum())


def denominators(loss: torch.Tensor) -> list[float]:
    """Returns what the means in `loss` were divided by, as far as its graph shows it.

    Every cross entropy counts, so shifted labels, class weights and any `ignore_index` need no convention. A masked
    mean counts only if it is the whole loss, because otherwise it could be a regulariser.
    """
    terms = list(_terms(loss.grad_fn, set()))
    counts = [
        _value(node._saved_total_weight)
        for node in terms
        if node.name().startswith("NllLoss") and node._saved_reduction == _MEAN_REDUCTION
    ]
    if counts or len(terms) != 1:
        return counts
    (node,) = terms
    if _is_normalised_sum(node):
        count = _value(node._saved_other)
        if not count:
            # The gradient of 0 / 0 is NaN, even with a weight of zero.
            node.register_hook(lambda grads, _: tuple(each if each is None else each.nan_to_num() for each in grads))
        return [count]
    source = _source(node)
    mean = node.name() == "MeanBackward0" or getattr(node, "_saved_reduction", None) == _MEAN_REDUCTION
    if mean and source is not None and source.name().startswith(_SELECTIONS):
        return [float(torch.Size(source._input_metadata[0].shape).numel())]
    return []


def _terms(node: Any, visited: set[Any]) -> Iterator[Any]:
    """Yields the reductions to a scalar from which a scalar was computed."""
    if node is None or node in visited:
        return
    visited.add(node)
    inputs = [(source, index) for source, index in node.next_functions if source is not None]
    if _is_normalised_sum(node) or any(len(source._input_metadata[index].shape) for source, index in inputs):
        yield node
        return
    for source, _ in inputs:
        yield from _terms(source, visited)


def _is_normalised_sum(node: Any) -> bool:
    """Returns whether the node is `values.sum() / count`. The values must not be a few stacked losses."""
    if node.name() != "DivBackward0" or node.next_functions[1][0] is not None:
        return False
    total = _source(node)
    if getattr(total, "_saved_reduction", None) == _SUM_REDUCTION:
        return True
    if total is None or total.name() != "SumBackward0":
        return False
    return not _source(total).name().startswith(("Stack", "Cat", "Mean"))


def _source(node: Any) -> Any:
    return node.next_functions[0][0] if node.next_functions else None


def _value(number: Any) -> float:
    with torch.no_grad():
        return float(number.full_tensor() if isinstance(number, DTensor) else number)
