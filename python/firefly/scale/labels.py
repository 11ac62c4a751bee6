"""The number of labels in a batch, which a mean loss is expected to divide by."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

__all__ = ["count_labels", "shifts_labels"]

IGNORE_INDEX = -100
_LABEL_KEYS = ("shift_labels", "labels", "label", "targets", "target")
_CAUSAL_CLASSES = ("CausalLM", "LMHead", "ConditionalGeneration")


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
