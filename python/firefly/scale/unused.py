"""Zero gradients for the parameters that a rank did not use, so that all ranks reduce the same layout."""

from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup

from firefly._torch_versions import since

__all__ = ["reduce_unused_parameters"]


def reduce_unused_parameters(model: FSDPModule) -> None:
    """Without this, ranks that used different parameters would add one's gradient to another's."""
    if since(13):
        model.set_reduce_scatter_unused_params(True)
        return
    for unit in model.modules():  # type: ignore[attr-defined]
        if isinstance(unit, FSDPModule):
            for group in unit._get_fsdp_state()._fsdp_param_groups:
                group.__class__ = _ZeroFillingGroup


class _ZeroFillingGroup(FSDPParamGroup):
    """For torch 2.12, which has no such setting."""

    def post_backward(self, *unused: Any) -> None:
        for param in self.fsdp_params if self.reduce_grads else ():
            gathered = getattr(param, "_unsharded_param", None)
            if gathered is None or not gathered.requires_grad:
                continue
            if gathered.grad is None and param.unsharded_accumulated_grad is None:
                gathered.grad = torch.zeros_like(gathered)
        super().post_backward(*unused)
