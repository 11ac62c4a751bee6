"""Optimizer steps during `backward()`, which save the memory of most gradients.

    run.shard(model, InBackward(lambda params: AdamW(params, lr=3e-4)))

Each parameter is updated as soon as its gradient is complete, and the gradient is then freed. The loop stays the same:
`optimizer.step()` finds nothing left to do. Operations that need all gradients, such as norm clipping, are unavailable.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import torch
from torch import nn

from .plan import Plan, PlanError
from .tree import local
from .watch import NotFinite

if TYPE_CHECKING:
    from .gradients import Gradients
    from .step import Worker

__all__ = ["InBackward"]


class InBackward:
    """Wraps an optimizer factory for `run.shard`, which then calls `attach`."""

    def __init__(self, optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]) -> None:
        self._make = optimizer

    def __call__(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return self._make(params)

    @staticmethod
    def check(plan: Plan) -> None:
        """Rejects plans that complete all gradients only at the end of a step."""
        if plan.pp > 1:
            raise PlanError(
                f"pp={plan.pp} cannot be used with InBackward: a pipeline completes its gradients at the end of a step"
            )
        if plan.reproducible:
            raise PlanError("reproducible cannot be used with InBackward: it sums gradients at the end of a step")
        if plan.dp > 1 and not plan.zero:
            raise PlanError("zero=0 cannot be used with InBackward: DDP keeps all gradients; use zero=1, 2 or 3")

    @staticmethod
    def attach(
        optimizer: torch.optim.Optimizer, names: dict[nn.Parameter, str], worker: "Worker", gradients: "Gradients"
    ) -> None:
        """Makes `optimizer` update each parameter once its gradient is reduced over the ranks."""
        # Bypass the optimizer's hooks, which are meant for whole steps.
        step = getattr(type(optimizer).step, "__wrapped__", type(optimizer).step)
        places = {param: at for at, group in enumerate(optimizer.param_groups) for param in group["params"]}

        def complete(param: nn.Parameter) -> None:
            if not worker.last or param.grad is None or not gradients.complete(param):
                return
            if not bool(local(param.grad).isfinite().all()):
                raise NotFinite(f"the gradient of {names[param]} is not finite. Later layers have already been updated")
            groups = optimizer.param_groups
            optimizer.param_groups = [{**groups[places[param]], "params": [param]}]
            try:
                step(optimizer)
            finally:
                optimizer.param_groups = groups
            param.grad = None

        # `optimizer.step()` takes the gradients that are not complete during the backward pass.
        for param in places:
            param.register_post_accumulate_grad_hook(complete)
