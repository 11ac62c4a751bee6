"""The choice between torch's per-parameter and `foreach` optimizer steps, where the user has made none."""

from typing import Any

import torch
from torch.distributed.tensor import DTensor

from firefly._torch_versions import since

from .plan import Plan, PlanError
from .tree import local

__all__ = ["select_foreach"]

# A `foreach` step allocates one more copy of the shards. Above this size, the dispatch that it saves is negligible.
_MAX_FOREACH_BYTES = 256 << 20


def select_foreach(optimizer: torch.optim.Optimizer, plan: Plan) -> None:
    """On CPUs torch updates one parameter at a time, and for small shards the DTensor dispatch dominates the step."""
    # Experts have another mesh than the other parameters, which only recent versions of torch update in one call.
    mixes_meshes = plan.ep > 1 and plan.zero > 0 and plan.tensor_ranks == 1 and since(16)
    for group in optimizer.param_groups if plan.ep > 1 else ():
        kinds = {isinstance(param, DTensor) for param in group["params"]}
        if len(kinds) > 1 and (option := next(filter(group.get, ("fused", "foreach")), None)):
            raise PlanError(
                f"ep={plan.ep} does not fit {type(optimizer).__name__}({option}=True): torch cannot update sharded "
                f"experts and whole parameters in one call. Remove `{option}`, or add zero=1 to the plan"
            )
        # On accelerators torch would choose `foreach` by itself.
        if group.get("foreach", False) is None and not (mixes_meshes and all(each.is_cpu for each in group["params"])):
            group["foreach"] = False
    if plan.reproducible or type(optimizer) not in (torch.optim.Adam, torch.optim.AdamW):
        return
    # The setting lasts only for the step. A checkpoint must not carry it to a plan that cannot use it.
    switched: list[dict[str, Any]] = []

    def switch(*_: Any) -> None:
        switched.extend(group for group in optimizer.param_groups if _benefits(group, mixes_meshes))
        for group in switched:
            group["foreach"] = True

    def restore(*_: Any) -> None:
        while switched:
            switched.pop()["foreach"] = None

    optimizer.register_step_pre_hook(switch)
    optimizer.register_step_post_hook(restore)


def _benefits(group: dict[str, Any], mixes_meshes: bool) -> bool:
    params = group["params"]
    if group["foreach"] is not None or group["fused"] is not None or group["differentiable"]:
        return False
    if any(isinstance(value, torch.Tensor) for value in (group["lr"], *group["betas"])):
        return False
    meshes = {param.device_mesh if isinstance(param, DTensor) else None for param in params}
    if not meshes or None in meshes or (len(meshes) > 1 and not mixes_meshes):
        return False
    # By the full size, which is the same on every rank: the two kinds of step may communicate differently.
    total = sum(param.numel() * param.element_size() for param in params)
    return local(params[0]).is_cpu and total <= _MAX_FOREACH_BYTES * params[0].device_mesh.size()
