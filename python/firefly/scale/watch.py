"""Stops a run before its optimizer takes a step with gradients that are no numbers, and says where they came from."""

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .ddp import inner
from .tree import local, tensors
from .world import gather

__all__ = ["NotFinite", "Parameters", "Watch", "names_of"]


def names_of(parts: Iterable[nn.Module]) -> dict[nn.Parameter, str]:
    """The parameters with their names in the whole model."""
    return {param: name for part in parts for name, param in inner(part).named_parameters()}


class Parameters(list[nn.Parameter]):
    """The parameters for an optimizer. `names` maps them to their names in the unsharded model, for parameter
    groups.
    """

    def __init__(self, names: dict[nn.Parameter, str]) -> None:
        super().__init__(param for param in names if param.requires_grad)
        self.names = names


class NotFinite(ArithmeticError):
    """A gradient is infinite or NaN. The optimizer has not changed the weights."""


class Watch:
    """Looks at the gradients before each step of the optimizer."""

    def __init__(self, names: dict[nn.Parameter, str], device: torch.device, everywhere: bool) -> None:
        """everywhere: every rank sees all gradients, so that the ranks need not ask each other."""
        self._names, self._device, self._everywhere = names, device, everywhere
        self._outputs: list[torch.Tensor] = []

    def output(self, output: Any) -> None:
        """Takes note of what the model returned on this rank, in case that it is needed."""
        real = [tensor.detach() for tensor in tensors(output) if tensor.is_floating_point()]
        self._outputs = [local(tensor).sum() for tensor in real]

    def __call__(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        wrong = self._wrong()
        if not self._everywhere:
            fine = torch.tensor(float(wrong is None), device=self._device)
            dist.all_reduce(fine, dist.ReduceOp.MIN)
            if fine.item():
                return
        elif wrong is None:
            return
        # All ranks have come here.
        everyone = gather((wrong, all(bool(value.isfinite()) for value in self._outputs)))
        name = next(name for name, _ in everyone if name is not None)
        ranks = [str(rank) for rank, (_, finite) in enumerate(everyone) if not finite]
        where = (
            f"the model's output was not finite on rank {', '.join(ranks)}"
            if ranks
            else "the model's output was finite on every rank, so the cause is in backward()"
        )
        raise NotFinite(f"the gradient of {name} is not finite; {where}. No step was taken")

    def _wrong(self) -> str | None:
        """The first parameter whose gradient is not finite."""
        grads = [(param, param.grad) for param in self._names if param.grad is not None]
        mine = [local(grad) for _, grad in grads]
        if not mine or bool(torch.stack([norm.float() for norm in torch._foreach_norm(mine)]).isfinite().all()):
            return None
        # Squares can be infinite where the numbers are not.
        for (param, _), grad in zip(grads, mine, strict=True):
            if not bool(grad.isfinite().all()):
                return self._names[param]
        return None
