"""The forward and backward passes of `Run.step` for plans without a pipeline."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from firefly.data_order import Order, share

from .ddp import DistributedDataParallel, inner
from .plan import Plan
from .weighting import TermWeights, Weights, loss_in

__all__ = ["Part", "Worker", "current_autocast", "model_call"]

Context = Callable[[], AbstractContextManager[Any]]


@dataclass(frozen=True)
class Part:
    """One rank's part of a global batch."""

    rank: int = 0
    ranks: int = 1
    size: int = 1
    """The number of samples in the global batch."""
    seed: int = 0
    epoch: int = 0
    first: int = 0
    """The batch's position in the epoch."""
    sizes: tuple[int, ...] = ()
    """Each rank's number of samples, if the caller's own loader divided the batch."""

    @property
    def samples(self) -> range:
        """The positions of this part's samples in the epoch."""
        if self.sizes:
            start = self.first + sum(self.sizes[: self.rank])
            return range(start, start + self.sizes[self.rank])
        return share(range(self.first, self.first + self.size), self.rank, self.ranks)

    @property
    def weight(self) -> float:
        """The weight of this part's mean in the mean over ranks, if all samples count equally."""
        return len(self.samples) * self.ranks / self.size

    def microbatches(self, limit: int) -> list[range]:
        """Splits the part into pieces of up to `limit` samples (0: no limit), equally many on every rank.

        A piece can exceed the limit if another rank has too few samples for one more piece."""
        sizes = self.sizes or (-(-self.size // self.ranks), self.size // self.ranks)
        number = min(-(-max(sizes) // limit), min(sizes)) if limit else 1
        mine = range(len(self.samples))
        return [share(mine, at, number) for at in range(max(number, 1))]

    def random_seed(self, at: int) -> int:
        """Returns the seed for the microbatch that starts at this part's sample `at`, as used by dropout."""
        return Order(self.seed, self.epoch).seed(~self.samples.start - at) >> 1


def model_call(
    batch: Any, loss: Callable[[Any, Any], torch.Tensor] | None
) -> tuple[tuple[Any, ...], dict[str, Any], Callable[[Any], torch.Tensor]]:
    """Returns the model's arguments for a batch, and the function that computes the loss from its output."""
    if loss is not None:
        return (batch[0],), {}, lambda output: loss(output, batch[1])
    args, kwargs = ((), dict(batch)) if isinstance(batch, Mapping) else ((batch,), {})
    return args, kwargs, _own_loss


def _own_loss(output: Any) -> torch.Tensor:
    loss = loss_in(output)
    if not isinstance(loss, torch.Tensor):
        raise TypeError(
            f"run.step found no loss in the model's output, a {type(output).__name__}: put labels in the batch, or "
            "pass `loss=` to run.shard"
        )
    return loss


def current_autocast(device: torch.device) -> Context:
    """Returns a factory of contexts with the current autocast state, for the forward passes of a step.

    Its casts are not cached. A cached weight would receive a later microbatch's gradient after its reduce-scatter."""
    if not torch.is_autocast_enabled(device.type):
        return nullcontext
    return partial(torch.autocast, device.type, torch.get_autocast_dtype(device.type), cache_enabled=False)


class Worker:
    """Computes the gradients of one sharded module."""

    def __init__(self, module: nn.Module, plan: Plan, loss: Callable[[Any, Any], torch.Tensor] | None) -> None:
        self.module, self.plan, self.loss = module, plan, loss
        self.last = True
        """Whether the gradients are complete after this backward pass."""

    def forward(self, batch: Any, autocast: Context, backward: bool = True) -> torch.Tensor:
        """Returns the loss of a microbatch. DDP must not know of it unless a `backward` pass follows."""
        args, kwargs, loss_of = model_call(batch, self.loss)
        with autocast():
            return loss_of((self.module if backward else inner(self.module))(*args, **kwargs))

    def backward(
        self, microbatches: list[tuple[Any, Callable[[], None]]], weights: Weights | TermWeights, autocast: Context
    ) -> None:
        """Accumulates the weighted gradients. Each microbatch comes with the function that seeds its generators."""
        for index, (batch, seed) in enumerate(microbatches):
            seed()
            with self._exchange(last=index == len(microbatches) - 1):
                weights.weigh(index, self.forward(batch, autocast)).backward()

    def _exchange(self, last: bool) -> Any:
        """Selects whether this microbatch's gradients are reduced at once."""
        self.last = last
        if isinstance(self.module, DistributedDataParallel):
            return nullcontext() if last else self.module.no_sync()
        if isinstance(self.module, FSDPModule):
            self.module.set_is_last_backward(last)
            self.module.set_requires_all_reduce(last)
            if self.plan.zero < 2:
                self.module.set_requires_gradient_sync(last)
            if self.plan.zero < 3:
                self.module.set_reshard_after_backward(last)
        return nullcontext()
