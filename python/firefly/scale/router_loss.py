"""The router balancing loss of transformers' models, with the experts' load in the global batch.

That loss multiplies two means over the batch: how often each expert is chosen, and its probability. Only the second has
a gradient. Once the first is that of the global batch, the loss is an ordinary mean over tokens.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from .tensor import full_tensors

__all__ = ["share_router_load"]

_FUNCTION, _ARGUMENTS = "load_balancing_loss_func", ["gate_logits", "num_experts", "top_k", "attention_mask"]


def share_router_load(model: nn.Module, global_sum: Callable[[torch.Tensor], torch.Tensor]) -> None:
    """Replaces the function during the model's forward passes. Other models of the same class keep the original."""
    for name in {base.__module__ for module in model.modules() for base in type(module).__mro__}:
        original = vars(sys.modules[name]).get(_FUNCTION) if name in sys.modules else None
        if original and list(inspect.signature(original).parameters) == _ARGUMENTS:
            variables, loss = vars(sys.modules[name]), _RouterLoss(original, global_sum)
            model.register_forward_pre_hook(_setter(variables, loss))
            model.register_forward_hook(_setter(variables, original), always_call=True)


def _setter(variables: dict[str, Any], function: Any) -> Callable[..., None]:
    return torch.compiler.disable(lambda *_: variables.update({_FUNCTION: function}))


class _RouterLoss:
    def __init__(self, original: Callable[..., Any], global_sum: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._original, self._global_sum = original, global_sum

    @torch.compiler.disable
    def __call__(self, gate_logits: Any, num_experts: int, top_k: int = 2, attention_mask: Any = None) -> Any:
        gate_logits, attention_mask = full_tensors((gate_logits, attention_mask))
        with torch.no_grad():
            expected = self._original(gate_logits, num_experts, top_k, attention_mask)
        if not isinstance(expected, torch.Tensor) or not torch.is_grad_enabled():
            return expected
        load = probability = torch.zeros(num_experts, device=expected.device)
        for logits in gate_logits:
            scores = logits.flatten(0, -2).softmax(-1)
            mask = scores.new_ones(len(scores)) if attention_mask is None else attention_mask.flatten()
            load = load.index_add(0, scores.topk(top_k).indices.flatten(), mask.float().repeat_interleave(top_k))
            probability = probability + (scores.float() * mask[:, None]).sum(0)

        def loss(chosen: torch.Tensor) -> torch.Tensor:
            return (probability * chosen * (num_experts * top_k / chosen.sum())).sum() / (load.sum() / top_k)

        # Another formula is left as it is, and then refused like any loss that couples samples.
        if not torch.isclose(loss(load), expected.float(), rtol=1e-2, equal_nan=True):
            return self._original(gate_logits, num_experts, top_k, attention_mask)
        return loss(self._global_sum(load))
