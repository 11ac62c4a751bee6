"""A replacement for `haiscale.ddp`."""

from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .tree import on_backward

__all__ = ["DistributedDataParallel", "inner"]


class DistributedDataParallel(nn.parallel.DistributedDataParallel):
    """torch's DDP, which also exposes the wrapped module's attributes and methods.

    It averages gradients in two cases where torch silently does not: in a second backward pass, and for parameters that
    were frozen at first.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._trainable = self._trainable_flags()
        self._pass: int | None = None

    @torch.compiler.disable(recursive=False)
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        trainable = self._trainable_flags()
        if trainable != self._trainable and any(trainable):
            self._trainable = trainable
            self._rebuild_reducer()
        output = super().forward(*inputs, **kwargs)
        if torch.is_grad_enabled() and self.require_backward_grad_sync:
            self._pass = None
            on_backward(output, self._enter)
        return output

    def _enter(self, number: int) -> None:
        if self._pass not in (None, number):
            # As for a forward pass.
            self._has_rebuilt_buckets |= self.reducer._rebuild_buckets()
            self.reducer.prepare_for_backward([])
        self._pass = number

    def _trainable_flags(self) -> list[bool]:
        return [param.requires_grad for param in self._module_parameters]

    def _rebuild_reducer(self) -> None:
        """Rebuilds the reducer, as unpickling does."""
        self._remove_autograd_hooks()
        params, sparse = self._build_params_for_reducer()
        self._ddp_init_helper(params, sparse, self._build_debug_param_to_name_mapping(params), self.static_graph)
        hooks, self._comm_hooks = self._comm_hooks, []
        for hook, state in hooks:
            self.register_comm_hook(state, hook)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("module"), name)


# HaiScale's trainers end with `model.reducer.stop()`. Nothing needs stopping here.
if not hasattr(dist.Reducer, "stop"):
    dist.Reducer.stop = lambda self: None  # type: ignore[attr-defined]


def inner(module: nn.Module) -> nn.Module:
    """Returns the unwrapped module, whose parameters have their original names."""
    return module.module if isinstance(module, nn.parallel.DistributedDataParallel) else module
