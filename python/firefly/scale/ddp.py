"""A replacement for `haiscale.ddp`."""

import weakref
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .tree import on_backward

__all__ = ["DistributedDataParallel", "inner"]


class DistributedDataParallel(nn.parallel.DistributedDataParallel):
    """torch's DDP, which also exposes the wrapped module's attributes and methods.

    It averages gradients in cases where torch silently does not: in a second backward pass, after a method other
    than `forward`, and for parameters that were frozen at first.
    """

    allows_unused = False
    """Whether ranks send zeros for the parameters that a backward pass did not reach."""
    filling_unused = False
    """True while those zeros are accumulated."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._trainable = self._trainable_flags()
        self._hooked: set[torch.Tensor] = set()
        self._reached: set[torch.Tensor] = set()
        self._prepared = self._in_pass = False
        self._hook_parameters()

    @torch.compiler.disable(recursive=False)
    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        trainable = self._trainable_flags()
        if trainable != self._trainable and any(trainable):
            self._trainable = trainable
            self._rebuild_reducer()
            self._hook_parameters()
        output = super().forward(*inputs, **kwargs)
        if torch.is_grad_enabled():
            self._prepared, self._in_pass, self._reached = self.require_backward_grad_sync, False, set()
            # Reentrant checkpointing nests backward passes. The output's hook runs in the outermost one.
            on_backward(output, lambda _: self._begin_pass())
        return output

    def _hook_parameters(self) -> None:
        for param in self._module_parameters:
            if param.requires_grad and param not in self._hooked:
                self._hooked.add(param)
                param.register_post_accumulate_grad_hook(partial(_on_gradient, weakref.ref(self)))

    def _begin_pass(self) -> None:
        if not self._in_pass:
            self._in_pass = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end_pass)

    def _on_gradient(self, param: torch.Tensor) -> None:
        """Runs just before the reducer's own hook."""
        if not self._prepared and self.require_backward_grad_sync:
            self._has_rebuilt_buckets |= self.reducer._rebuild_buckets()
            self.reducer.prepare_for_backward([])
            self._prepared = True
        if self._prepared:
            self._begin_pass()
            self._reached.add(param)

    def _end_pass(self) -> None:
        if self._reached:
            unused = [param for param in self._module_parameters if param.requires_grad and param not in self._reached]
            if unused and self.allows_unused:
                self.filling_unused = True
                try:
                    torch.autograd.backward(unused, [torch.zeros_like(param) for param in unused])
                finally:
                    self.filling_unused = False
            self._prepared = False
        self._in_pass, self._reached = False, set()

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


def _on_gradient(reference: "weakref.ref[DistributedDataParallel]", param: torch.Tensor) -> None:
    """Parameters outlive their wrapper, which must not be kept alive by their hooks."""
    if (model := reference()) is not None:
        model._on_gradient(param)


# HaiScale's trainers end with `model.reducer.stop()`. Nothing needs stopping here.
if not hasattr(dist.Reducer, "stop"):
    dist.Reducer.stop = lambda self: None  # type: ignore[attr-defined]


def inner(module: nn.Module) -> nn.Module:
    """Returns the unwrapped module, whose parameters have their original names."""
    return module.module if isinstance(module, nn.parallel.DistributedDataParallel) else module
