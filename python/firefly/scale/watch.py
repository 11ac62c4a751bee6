"""The check that stops a run before an optimizer step with non-finite gradients, and names their origin."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from .ddp import inner
from .plan import PlanError
from .tree import local, tensors
from .world import gather

__all__ = ["GradientCheck", "NotFinite", "Parameters", "explained_backward", "names_of"]


def names_of(parts: Iterable[nn.Module]) -> dict[nn.Parameter, str]:
    """The parameters with their names in the unsharded model."""
    return {param: name for part in parts for name, param in inner(part).named_parameters()}


class Parameters(list[nn.Parameter]):
    """The parameters for an optimizer. `names` maps them to their names in the unsharded model, for parameter
    groups.
    """

    def __init__(self, names: dict[nn.Parameter, str]) -> None:
        super().__init__(param for param in names if param.requires_grad)
        self.names = names


@contextmanager
def explained_backward(losses: Any) -> Iterator[None]:
    """Explains the failures of a backward pass whose loss needs parameters that are sharded."""
    try:
        yield
    except (RuntimeError, AssertionError) as error:
        if any(isinstance(loss, DTensor) and not loss.ndim for loss in tensors(losses)):
            raise PlanError(
                "backward() failed, because the loss uses sharded parameters outside the model's forward, as a weight "
                "penalty does. Use the optimizer's `weight_decay`, add the penalty's gradient to `param.grad` after "
                "backward(), or use a plan with only `dp` and at most zero=2"
            ) from error
        if "out of bounds for storage of size 0" in str(error):
            raise PlanError(
                "backward() needs weights that `zero` has freed after an earlier pass, as with a gradient penalty "
                "(`create_graph=True`). Use a plan with only `dp`"
            ) from error
        raise


class NotFinite(ArithmeticError):
    """A gradient is infinite or NaN. The optimizer has not changed the weights."""


class GradientCheck:
    """An optimizer pre-step hook that checks the gradients."""

    def __init__(self, names: dict[nn.Parameter, str], device: torch.device, everywhere: bool) -> None:
        """`everywhere` means that every rank has all gradients, so the ranks need not communicate."""
        self._names, self._device, self._everywhere = names, device, everywhere
        self._outputs: list[torch.Tensor] = []

    def output(self, output: Any) -> None:
        """Records the model's output on this rank, for the error message."""
        real = [tensor.detach() for tensor in tensors(output) if tensor.is_floating_point()]
        self._outputs = [local(tensor).sum() for tensor in real]

    def __call__(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        # GradScaler also calls a fused optimizer after an overflow, and sets this to make it skip the step.
        if (overflow := getattr(optimizer, "found_inf", None)) is not None:
            self._require_same_decision(overflow)
            return
        wrong = self._first_non_finite()
        if not self._everywhere:
            finite = torch.tensor(float(wrong is None), device=self._device)
            dist.all_reduce(finite, dist.ReduceOp.MIN)
            if finite.item():
                return
        elif wrong is None:
            return
        # All ranks reach this point together.
        everyone = gather((wrong, all(bool(value.isfinite()) for value in self._outputs)))
        name = next(name for name, _ in everyone if name is not None)
        ranks = [str(rank) for rank, (_, finite) in enumerate(everyone) if not finite]
        where = (
            f"the model's output was not finite on rank {', '.join(ranks)}"
            if ranks
            else "the model's output was finite on every rank, so the cause is in backward()"
        )
        raise NotFinite(f"the gradient of {name} is not finite; {where}. No step was taken")

    def _require_same_decision(self, overflow: torch.Tensor) -> None:
        """A scaler sees only its rank's gradients. If the scalers disagreed, the ranks' weights would diverge."""
        if self._everywhere:
            return
        skipping = (local(overflow) != 0).to(self._device, torch.int32)
        dist.all_reduce(skipping)
        if 0 < int(skipping) < dist.get_world_size():
            raise NotFinite(
                f"GradScaler found an overflow on only {int(skipping)} of {dist.get_world_size()} ranks, because they "
                "hold different parameters; use bfloat16, which needs no loss scaling. No step was taken"
            )

    def _first_non_finite(self) -> str | None:
        """The first parameter whose gradient is not finite."""
        grads = [(param, param.grad) for param in self._names if param.grad is not None]
        mine = [local(grad) for _, grad in grads]
        if not mine or bool(torch.stack([norm.float() for norm in torch._foreach_norm(mine)]).isfinite().all()):
            return None
        # A norm can overflow although all elements are finite.
        for (param, _), grad in zip(grads, mine, strict=True):
            if not bool(grad.isfinite().all()):
                return self._names[param]
        return None
