"""Auxiliary-loss-free load balancing for the routers of published models.

These routers add a bias to their scores before `topk`, but transformers never updates it. They differ in where they
keep the bias and in what they return, so their choices are read from the `topk` call itself.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.overrides import TorchFunctionMode

from .methods import wrap_method
from .plan import PlanError
from .routing import count_choices, counts_pass
from .tree import whole

__all__ = ["BIAS_NAMES", "LOAD_NAME", "balanced_routers", "mark_routers", "observe_routers", "router_state"]

BIAS_NAMES = ("e_score_correction_bias", "expert_bias", "balancing_biases")
LOAD_NAME = "expert_load"


def mark_routers(model: nn.Module, speed: float) -> int:
    """Selects the model's routing biases for balancing, before it is split or sharded. Returns their number."""
    found = [(name, module) for name, module in model.named_modules() if _bias(module) is not None]
    has_adapters = any("peft_config" in vars(module) for module in model.modules())
    for name, module in found:
        if has_adapters and not {"modules_to_save", "original_module"} & set(name.split(".")):
            raise PlanError(
                f"balance changes the routing bias of {name}, which a saved PEFT adapter would lack. Add that module "
                "to the adapter's `modules_to_save`, or remove `balance`"
            )
        bias = _bias(module)
        if bias.itemsize < 4:
            # In 16 bits, small steps are rounded away.
            bias.data = bias.data.float()
        vars(module)["_balance_speed"] = speed
    return len(found)


def balanced_routers(*modules: nn.Module) -> list[nn.Module]:
    """Returns the selected modules that hold a bias. A pipeline stage may have lost the bias of a module."""
    return [
        each
        for module in modules
        for each in module.modules()
        if "_balance_speed" in vars(each) and _bias(each) is not None
    ]


def router_state(router: nn.Module) -> tuple[torch.Tensor, torch.Tensor, float]:
    """Returns a balanced router's bias, its load since the last step, and the change of its bias per step."""
    return _bias(router), router.get_buffer(LOAD_NAME), vars(router)["_balance_speed"]


def observe_routers(model: nn.Module, device: torch.device) -> None:
    """Makes the selected routers of a sharded model count the tokens of each expert."""
    names = {module: name for name, module in model.named_modules()}
    paddings: dict[nn.Module, _Padding] = {}
    for router in balanced_routers(model):
        bias, parents = _bias(router), list(_parents(model, names[router]))
        # The biases of Zaya and LongCat end with entries for skipping the layer, which are not balanced.
        experts = min(bias.numel(), vars(router).get("num_experts") or bias.numel())
        router.register_buffer(LOAD_NAME, torch.zeros(experts, dtype=torch.long, device=device), persistent=False)
        # ERNIE keeps the bias in a module of its own, whose parent chooses the experts.
        chooses = router._modules or any(key not in BIAS_NAMES for key in router._parameters)
        enclosing = [paddings.setdefault(parent, _Padding()) for parent in parents]
        chooser = router if chooses or not parents else parents[-1]
        wrap_method(chooser, "forward", _counted, router, names[router], enclosing)
    for module, padding in paddings.items():
        module.register_forward_pre_hook(padding.note, with_kwargs=True)


def _bias(module: nn.Module) -> Any:
    tensors = {**module._parameters, **module._buffers}
    return next((tensors[name] for name in BIAS_NAMES if tensors.get(name) is not None), None)


def _parents(model: nn.Module, name: str) -> Iterator[nn.Module]:
    keys = name.split(".") if name else []
    return (model.get_submodule(".".join(keys[:depth])) for depth in range(len(keys)))


@dataclass
class _Padding:
    """The attention mask of a module's latest call. Ranks may pad differently, so padding must not add to the load."""

    mask: torch.Tensor | None = None

    @torch.compiler.disable
    def note(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        # A pipeline stage is called with its microbatch in `call`.
        mask = getattr(kwargs.get("call"), "kwargs", kwargs).get("attention_mask")
        self.mask = (
            mask if isinstance(mask, torch.Tensor) and not isinstance(mask, DTensor) and mask.ndim == 2 else None
        )


class _Choices(TorchFunctionMode):
    """Records the last `topk` over all experts. Earlier ones choose groups."""

    def __init__(self, experts: int) -> None:
        super().__init__()
        self._experts = experts
        self.chosen: torch.Tensor | None = None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        is_topk = function in (torch.topk, torch.Tensor.topk)
        if is_topk and (args[0] if args else kwargs["input"]).shape[-1] == self._experts:
            self.chosen = result.indices
        return result


@torch.compiler.disable
def _counted(router: nn.Module, name: str, paddings: list[_Padding], forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    if not counts_pass(router):
        return forward(*args, **kwargs)
    masks = [each.mask for each in paddings if each.mask is not None]
    with _Choices(_bias(router).numel()) as choices:
        output = forward(*args, **kwargs)
    if choices.chosen is None:
        raise PlanError(
            f"balance cannot count the tokens of {name}: it does not choose its experts with `topk`. Remove "
            "`balance`, and update the bias in your training loop"
        )
    chosen = whole(choices.chosen)
    # The outermost mask with one value per token applies. Inner modules may get masks of other meanings.
    mask = next((mask for mask in masks if mask.numel() * chosen.shape[-1] == chosen.numel()), None)
    count_choices(router.get_buffer(LOAD_NAME), chosen, mask)
    return output
