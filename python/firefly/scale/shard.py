"""Spreads a module over the ranks of a plan, with torch's own parts: DTensors, DDP, `fully_shard`."""

from collections import Counter
from collections.abc import Iterator

import torch
from torch import nn
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

from .ddp import DistributedDataParallel
from .experts import ddp_ignored, shard_experts, sync_expert_gradients, without_experts
from .initial import materialize
from .plan import Plan
from .tensor import explain_errors, full_tensors, parallelize, place_gradients, replicate_inputs, shard_dims
from .tree import Flat

__all__ = ["shard_module", "units"]

# A layer with a smaller part of the parameters is exchanged together with those around it.
_MIN_UNIT_FRACTION = 1 / 1000


def shard_module(
    module: nn.Module, plan: Plan, mesh: DeviceMesh, device: torch.device, experts: DeviceMesh | None = None
) -> nn.Module:
    """`module` with each rank holding what the plan says. Weights on the meta device are made on the way."""
    if experts is not None:
        shard_experts(module, plan, experts)
    cuts: dict[str, int] = {}
    if plan.tp > 1:
        with without_experts(module, mesh["tp"]) as rest:
            cuts = shard_dims(rest, plan.tp)
    # What one rank alone has cannot be shared.
    shared = plan.zero > 0 and plan.dp > 1
    # Unit by unit, so that no rank ever holds the whole of a model that it could not hold.
    for name, unit in [*(units(module) if shared else ()), ("", module)]:
        materialize(unit, name, plan.seed, device, module)
        if plan.tp > 1:
            inside = [cut for cut in cuts if cut == name or not name or cut.startswith(f"{name}.")]
            with without_experts(unit, mesh["tp"]) as rest:
                parallelize(rest, mesh["tp"], {cut[len(name) :].lstrip("."): cuts.pop(cut) for cut in inside})
        if experts is not None:
            sync_expert_gradients(unit, plan, experts)
        if shared:
            dp = mesh["copies", "shard"] if plan.copies > 1 else mesh["dp"]
            # torch looks for tensors in lists and the like, not in objects, and gradients that it does not find are lost.
            unit.register_forward_hook(lambda module, inputs, output: Flat(output))
            fully_shard(unit, mesh=dp, reshard_after_forward=plan.zero == 3)
            unit.register_forward_hook(lambda module, inputs, output: output.tree())
    if plan.tp > 1:
        explain_errors(module, plan.tp)
        if plan.pp == 1:
            replicate_inputs(module, mesh["tp"])
        module.register_forward_hook(lambda module, inputs, output: full_tensors(output))
        if plan.dp == 1:
            place_gradients(module)
        elif not shared:
            replicate(module, mesh=mesh["dp"])
    elif plan.dp > 1 and not shared and plan.pp == 1:
        # (A pipeline averages its gradients itself.)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ddp_ignored(module))
        group = mesh["dp"].get_group()
        return DistributedDataParallel(module, process_group=group, init_sync=False, gradient_as_bucket_view=True)
    return module


def units(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """The layers whose parameters are brought together at once, with their names: the outermost items of lists.

    Parameters that a layer shares with others must be there for both, and stay with the whole model."""
    uses = Counter(id(param) for _, param in model.named_parameters(remove_duplicate=False))
    total = sum(param.numel() for param in model.parameters())

    def search(prefix: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
        for own, child in module.named_children():
            name = f"{prefix}{own}"
            if isinstance(module, (nn.ModuleList, nn.Sequential)) and not isinstance(
                child, nn.ModuleList | nn.ModuleDict
            ):
                params = Counter(id(param) for _, param in child.named_parameters(remove_duplicate=False))
                size = sum(param.numel() for param in child.parameters())
                if (
                    size >= total * _MIN_UNIT_FRACTION
                    and size
                    and all(uses[param] == count for param, count in params.items())
                ):
                    yield name, child
            else:
                yield from search(f"{name}.", child)

    return search("", model)
