"""The settings `precision`, `recompute` and `offload`, built from torch's autocast, checkpointing and FSDP policies."""

import inspect
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy
from torch.utils.checkpoint import checkpoint

from firefly._torch_versions import since

from .methods import wrap_method
from .plan import Plan, PlanError
from .tensor_plan import is_transposed_linear
from .weighting import loss_in

__all__ = ["autocast_forward", "check_recompute", "disable_cache", "fsdp_policies", "keep_master_weights", "recompute"]


def keep_master_weights(unit: nn.Module) -> None:
    """Converts trainable 16-bit parameters to f32, in which small updates are not rounded away."""
    for param in unit.parameters():
        if param.requires_grad and param.dtype in (torch.bfloat16, torch.float16):
            param.data = param.data.float()


def autocast_forward(model: nn.Module, device: torch.device, widen_output: bool) -> None:
    """Runs a model's `forward` in bf16.

    widen_output  whether to return f32 tensors, for a loss that is computed outside the model"""
    wrap_method(model, "forward", _in_bf16, device.type, widen_output)


def _in_bf16(device: str, widen_output: bool, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    with torch.autocast(device, torch.bfloat16, cache_enabled=False):
        output = forward(*args, **kwargs)
    return _widened(output) if widen_output else output


def _widened(output: Any) -> Any:
    if isinstance(output, torch.Tensor):
        return output.float() if output.dtype == torch.bfloat16 else output
    if type(output) in (tuple, list):
        return type(output)(map(_widened, output))
    # If the model has computed its loss, a wider copy of the logits would only take memory.
    if isinstance(output, dict) and not isinstance(loss_in(output), torch.Tensor):
        for key, value in list(output.items()):
            output[key] = _widened(value)
    return output


def fsdp_policies(unit: nn.Module, plan: Plan, device: torch.device) -> dict[str, Any]:
    """Returns the arguments of `fully_shard` for `precision` and `offload`."""
    policies: dict[str, Any] = {}
    if plan.offload:
        policies["offload_policy"] = CPUOffloadPolicy(pin_memory=device.type != "cpu")
    # With `reproducible`, one rank and several must run the same operations.
    # FP8 is rounded from the f32 weights, as in one process.
    # Before 2.15, torch can only gather all of a unit's parameters in one dtype, so all stay in f32.
    if plan.precision == "bf16" and not plan.reproducible and since(15):
        # Autocast would round the matrices anyway. Norms, embeddings and routers stay in f32, as in one process.
        uses = Counter(param for _, param in unit.named_parameters(remove_duplicate=False))
        matrices = {
            module.weight
            for name, module in unit.named_modules()
            if (isinstance(module, nn.Linear) or is_transposed_linear(module)) and not name.endswith("router")
            if uses[module._parameters.get("weight")] == 1 and module.weight.is_floating_point()  # type: ignore
        }
        policies["mp_policy"] = MixedPrecisionPolicy(
            param_dtype=torch.bfloat16,
            reduce_dtype=torch.float32,
            cast_forward_inputs=False,
            param_dtype_override_fn=lambda param: None if param in matrices else param.dtype,
        )
    return policies


def check_recompute(model: nn.Module, layers: Sequence[str]) -> None:
    """Rejects models whose layers cannot be run twice."""
    if not layers:
        raise PlanError(
            f"recompute does not fit {type(model).__name__}: it has no list of layers; name them with `layers=` in "
            "run.shard"
        )
    for layer in layers:
        for name, module in model.get_submodule(layer).named_modules(prefix=layer):
            if getattr(module, "track_running_stats", False):
                raise PlanError(
                    f"recompute does not fit {name}: it would update its running statistics twice per batch; use "
                    "GroupNorm or LayerNorm, or remove `recompute`"
                )


def recompute(layer: nn.Module) -> None:
    """Makes a layer keep only its inputs, and recompute its activations in the backward pass."""
    wrap_method(layer, "forward", _checkpointed)


def _checkpointed(forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*args, **kwargs)
    return checkpoint(partial(forward, **kwargs), *args, use_reentrant=False)


def disable_cache(model: nn.Module) -> None:
    """Turns off the key-value cache of Hugging Face models in training, because recomputation would fill it twice."""

    def without_cache(module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        # A pipeline stage is called with its microbatch in `call`.
        return (args, kwargs | {"use_cache": False}) if torch.is_grad_enabled() and "call" not in kwargs else None

    for module in model.modules():
        has_setting = hasattr(vars(module).get("config"), "use_cache") and hasattr(type(module), "_init_weights")
        if has_setting and "use_cache" in inspect.signature(type(module).forward).parameters:
            module.register_forward_pre_hook(without_cache, with_kwargs=True)
