"""The setting `precision=fp8`: torchao's row-wise FP8 matrix products, inside a model's layers.

torchao converts a model by replacing its `nn.Linear` modules, which would miss stacked experts and the local products
of tensor parallelism. Here the modules stay, and their calls of `linear` go to torchao's layer instead.
"""

import copy
import inspect
import re
from collections.abc import Sequence
from dataclasses import replace
from types import MethodType
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from .fused_experts import fused_experts
from .methods import wrap_method
from .plan import PlanError
from .world import is_dry_run

__all__ = ["Float8", "fp8_modules"]

# FP8 kernels need both dimensions of a weight to be multiples of this.
_ALIGNMENT = 16
_MIN_CAPABILITY = (8, 9)
_SENSITIVE_NAME = re.compile(r"router|lora_")
_ROUTER_CLASS = re.compile(r"Router|Gate$|Gating")


def fp8_modules(model: nn.Module, layers: Sequence[str]) -> list[str]:
    """Returns the names of the linear layers and stacked experts that compute in FP8.

    As in DeepSeek-V3, the output head and the routers keep their precision. So do LoRA adapters.
    """
    linears: list[nn.Module] = [module for module in model.modules() if isinstance(module, nn.Linear)]
    # The head of an `nn.Sequential` is one of its layers.
    kept = {linear for linear in linears[-1:] if any(model.get_submodule(name) is linear for name in layers)}
    for module in model.modules():
        if _ROUTER_CLASS.search(type(module).__name__):
            kept.update(module.modules())
        elif "experts" in module._modules:
            kept.update(child for key, child in module.named_children() if key == "gate")
    eligible = {*linears, *fused_experts(model)} - kept
    return [
        name
        for layer in layers
        for name, module in model.get_submodule(layer).named_modules(prefix=layer)
        if module in eligible and not _SENSITIVE_NAME.search(name) and _is_aligned(module)
    ]


def _is_aligned(module: Any) -> bool:
    if isinstance(module, nn.Linear):
        sizes = [module.in_features, module.out_features]
    else:
        sizes = [size for param in module.parameters() if param.ndim == 3 for size in param.shape[1:]]
    return not any(size % _ALIGNMENT for size in sizes)


class Float8:
    """Converts one model, or its pipeline stages, a layer at a time."""

    def __init__(self, model: nn.Module, layers: Sequence[str], device: torch.device) -> None:
        self._template = _torchao_linear(device)
        self._names = set(fp8_modules(model, layers))
        if not self._names:
            raise PlanError(
                f"precision=fp8 does not fit {type(model).__name__}: its layers have no nn.Linear whose sizes are "
                f"multiples of {_ALIGNMENT}. Name the layers with `layers=` in run.shard, or use precision=bf16"
            )
        # A dry run has no data for the loop below, and estimates the experts in bf16.
        for experts in () if is_dry_run() else fused_experts(model):
            # The grouped kernels of transformers do not call `linear`. The class's own loop over the experts does.
            if any(model.get_submodule(name) is experts for name in self._names):
                experts.forward = MethodType(inspect.unwrap(type(experts).forward), experts)

    def convert(self, layer: nn.Module, prefix: str) -> None:
        """Converts a layer, which is called `prefix` in the model."""
        for name, module in layer.named_modules(prefix=prefix):
            if name in self._names:
                wrap_method(module, "forward", _in_fp8, self._template)


def _in_fp8(template: nn.Module, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    with _Products(template):
        return forward(*args, **kwargs)


def _torchao_linear(device: torch.device) -> nn.Module:
    """Returns a layer of torchao that has no weights yet. On a CPU it emulates the FP8 kernel."""
    try:
        from torchao.float8 import Float8LinearConfig, convert_to_float8_training
    except ImportError as error:
        raise PlanError(
            f"precision=fp8 needs torchao, which cannot be imported ({error}). Run `pip install torchao`, or use "
            "precision=bf16"
        ) from error
    if device.type == "cuda" and torch.cuda.get_device_capability(device) < _MIN_CAPABILITY:
        raise PlanError(
            f"precision=fp8 needs a GPU of compute capability 8.9 or higher, which {torch.cuda.get_device_name(device)} "
            "is not. Use precision=bf16"
        )
    # Row-wise scales are powers of two, so rounding hardly depends on how a batch or a matrix is divided.
    config = replace(Float8LinearConfig.from_recipe_name("rowwise"), emulate=device.type == "cpu", pad_inner_dim=True)
    return convert_to_float8_training(nn.Linear(_ALIGNMENT, _ALIGNMENT, device="meta"), config=config)


class _Products(TorchFunctionMode):
    """Computes `functional.linear` in FP8."""

    def __init__(self, template: nn.Module) -> None:
        super().__init__()
        self._template = template

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return (self._linear if function is functional.linear else function)(*args, **(kwargs or {}))

    def _linear(self, input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
        if not input.numel():
            # An expert without tokens has no maximum to scale by.
            return functional.linear(input, weight, bias)
        rows, columns = (-size % _ALIGNMENT for size in weight.shape)
        if rows or columns:
            # A tensor-parallel shard of an aligned matrix may be unaligned.
            padded = self._linear(functional.pad(input, (0, columns)), functional.pad(weight, (0, columns, 0, rows)))
            output = padded[..., : len(weight)].contiguous()
            return output if bias is None else output + bias.to(output.dtype)
        layer: Any = copy.copy(self._template)
        layer._parameters = {"weight": weight, "bias": bias}
        return layer.forward(input)
