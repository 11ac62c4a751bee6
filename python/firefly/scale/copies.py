"""Copies of a sharded model, such as moving averages of its weights."""

from collections.abc import Callable
from copy import deepcopy
from types import SimpleNamespace
from typing import Any, NoReturn

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim.swa_utils import AveragedModel

from .ddp import DistributedDataParallel
from .methods import wrap_method
from .plan import PlanError
from .tree import whole
from .variables import find_objects

__all__ = ["Replicated", "gather_for_averages", "refuse_copy"]


class Replicated(DistributedDataParallel):
    """A model under `dp`. Its deep copy takes no part in the run."""

    allows_unused = True

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Module:
        return _Copy(deepcopy(self.module, memo))


class _Copy(Replicated):
    """Only calls its module. It remains a wrapper, so that its state has the same names as that of the original."""

    __getstate__, __setstate__ = nn.Module.__getstate__, nn.Module.__setstate__

    def __init__(self, module: nn.Module) -> None:
        nn.Module.__init__(self)
        self.module, self.training = module, module.training

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        return self.module(*inputs, **kwargs)


def refuse_copy(memo: dict[int, Any]) -> NoReturn:
    """The `__deepcopy__` of a model whose parameters are divided among the ranks."""
    raise PlanError(
        "cannot copy a model after run.shard under `zero`, `pp` or `ep`, or under `tp` or `cp` together with `dp`, "
        "because its layers are tied to the other ranks. Create an AveragedModel or a reference model before "
        "run.shard. To keep the current weights, use `copy.deepcopy(model.state_dict())`"
    )


def gather_for_averages() -> None:
    """Makes the script's `AveragedModel`s, which have whole parameters, accept a sharded model."""
    for average in find_objects(lambda each: issubclass(type(each), AveragedModel)):
        is_whole = not any(isinstance(param, DTensor) for param in average.parameters())
        if is_whole and "update_parameters" not in vars(average):
            wrap_method(average, "update_parameters", _update_average, average)


@torch.no_grad()
def _update_average(average: nn.Module, update: Callable[[Any], None], /, model: nn.Module) -> None:
    if [param.shape for param in average.parameters()] != [param.shape for param in model.parameters()]:
        raise PlanError(
            "cannot update an AveragedModel, because this rank has only some of the model's parameters. Average "
            "`[param.detach().clone() for param in model.parameters()]` instead"
        )

    params, buffers = [*map(whole, model.parameters())], [*map(whole, model.buffers())]
    update(SimpleNamespace(parameters=params.copy, buffers=buffers.copy))
