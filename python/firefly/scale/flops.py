"""The tokens of a batch, and the floating-point operations that training on them needs."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from .ddp import inner
from .fused_experts import fused_experts
from .tree import tensors
from .world import gather

__all__ = ["Cost", "count_tokens", "transformer_cost"]


class Cost(NamedTuple):
    """The operations of a forward and a backward pass."""

    per_token: float
    per_pair: float = 0.0
    """Of attention, for each pair of tokens in a sequence."""


def count_tokens(batch: Any) -> tuple[torch.Tensor | int, torch.Tensor | int]:
    """Returns a batch's tokens without padding, and the sum of its squared sequence lengths. Both are 0 without text."""
    named = batch if isinstance(batch, Mapping) else {}
    ids = named["input_ids"] if "input_ids" in named else next(tensors(batch), None)
    if ids is None or ids.ndim != 2 or ids.dtype not in (torch.int32, torch.int64):
        return 0, 0
    mask, positions = named.get("attention_mask"), named.get("position_ids")
    if mask is not None and mask.shape == ids.shape:
        lengths = mask.count_nonzero(1)
        return lengths.sum(), lengths.square().sum()
    if positions is not None and positions.shape == ids.shape:
        # Positions restart in each packed sequence, and the first n odd numbers add up to n squared.
        return ids.numel(), (2 * positions + 1).sum()
    return ids.numel(), ids.numel() * ids.shape[1]


def transformer_cost(parts: Sequence[nn.Module]) -> Cost:
    """Returns the cost of a Hugging Face encoder or decoder from this rank's parts. All ranks must call it."""
    config: Any = getattr(parts[0], "config", None)
    if not hasattr(config, "num_attention_heads") or getattr(config, "is_encoder_decoder", False):
        raise ValueError(
            f"cannot compute the MFU of {type(inner(parts[0])).__name__}: it is not a Hugging Face encoder or decoder; "
            "pass `flops_per_token=`"
        )
    experts = set(fused_experts(*parts))
    costs = {}
    for name, module in (each for part in parts for each in inner(part).named_modules()):
        share: Any = config.num_experts_per_tok / module.num_experts if module in experts else 1
        for key, param in module.named_parameters(recurse=False):
            if param.ndim > 1 and not isinstance(module, nn.Embedding):
                # Two operations per weight for each of the output, the input's gradient and the weight's gradient.
                costs[name, key] = (6 if param.requires_grad else 4) * param.numel() * share
    # Pipeline stages have different layers.
    per_token = sum({name: cost for each in gather(costs) for name, cost in each.items()}.values())
    head = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    widths = getattr(config, "qk_head_dim", head) + getattr(config, "v_head_dim", head)
    return Cost(per_token, 6 * config.num_hidden_layers * config.num_attention_heads * widths)
