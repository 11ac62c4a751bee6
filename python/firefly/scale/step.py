"""Forward and backward of one module, in microbatches, so that each sample of a global batch counts the same."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from firefly.data_order import Order, share

from .ddp import DistributedDataParallel, inner
from .plan import Plan
from .tree import map_tensors, slice_batch, tensors

__all__ = ["Part", "Worker", "model_call"]


@dataclass(frozen=True)
class Part:
    """What one of several ranks has of a global batch."""

    rank: int = 0
    ranks: int = 1
    size: int = 1
    """Samples of all ranks together."""
    seed: int = 0
    epoch: int = 0
    first: int = 0
    """The batch's place in the epoch."""

    @property
    def samples(self) -> range:
        """Places in the epoch."""
        return share(range(self.first, self.first + self.size), self.rank, self.ranks)

    @property
    def weight(self) -> float:
        """What the mean over this part counts in the mean over all ranks' means."""
        return len(self.samples) * self.ranks / self.size

    def microbatches(self, most: int) -> list[range]:
        """The part in pieces of up to `most` samples (0: any number), equally many on every rank.

        Where the ranks' parts differ by a sample, a piece can have one more than `most`."""
        largest, smallest = -(-self.size // self.ranks), self.size // self.ranks
        number = min(-(-largest // most), smallest) if most else 1
        mine = range(len(self.samples))
        return [share(mine, at, number) for at in range(max(number, 1))]

    def random_seed(self, at: int) -> int:
        """Of the random numbers that a model draws for samples from the part's `at`-th on: dropout's, for instance."""
        return Order(self.seed, self.epoch).seed(~self.samples.start - at) >> 1


def model_call(
    batch: Any, loss: Callable[[Any, Any], torch.Tensor] | None
) -> tuple[tuple[Any, ...], dict[str, Any], Callable[[Any], torch.Tensor]]:
    """What a model is called with for a batch, and what makes the loss of its output."""
    if loss is not None:
        return (batch[0],), {}, lambda output: loss(output, batch[1])
    args, kwargs = ((), dict(batch)) if isinstance(batch, Mapping) else ((batch,), {})
    return args, kwargs, lambda output: getattr(output, "loss", output)


class Worker:
    """Computes gradients of one module, which `spread` returned."""

    def __init__(self, module: nn.Module, plan: Plan, loss: Callable[[Any, Any], torch.Tensor] | None) -> None:
        self.module, self.plan, self.loss = module, plan, loss
        # Of the samples that are computed now, in what comes out of the module.
        self.weight = 1.0
        # Whether the gradients are complete after this backward pass.
        self.last = True
        # A compiled model would keep the weight of its first batch.
        inner(module).register_forward_pre_hook(torch.compiler.disable(self._weigh_back), with_kwargs=True)
        inner(module).register_forward_hook(torch.compiler.disable(self._weigh))

    def backward(self, batch: Any, part: Part, seed: Callable[[int], None]) -> torch.Tensor:
        """Leaves the gradient of the mean loss over all ranks. Returns what this rank contributes to the loss's mean
        over the ranks."""
        pieces = part.microbatches(self.plan.microbatch)
        total: Any = 0.0
        for at, piece in enumerate(pieces):
            seed(piece.start)
            now = batch if len(pieces) == 1 else slice_batch(batch, piece)
            with self._exchange(last=at == len(pieces) - 1):
                self.weight = len(piece) * part.ranks / part.size
                args, kwargs, loss_of = model_call(now, self.loss)
                loss = loss_of(self.module(*args, **kwargs))
                loss.backward()
            total = total + loss.detach() * self.weight
        self.weight = part.weight
        return total

    def _exchange(self, last: bool) -> Any:
        """Whether the gradients of this microbatch go to the other ranks at once."""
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

    def _weigh(self, module: nn.Module, inputs: Any, output: Any) -> Any:
        """Gradients that come back through `output` are multiplied by the weight."""
        if not self._weighs(module):
            return output
        if not any(tensor.requires_grad for tensor in tensors(output)):
            raise TypeError(f"the model returned a {type(output).__name__} without any tensor that requires a gradient")
        return _multiplied(output, self.weight)

    def _weigh_back(self, module: nn.Module, args: Any, kwargs: Any) -> Any:
        """They are divided by it again on their way to what the module was given: if another model has made that, its own
        output has the weight."""
        return _multiplied((args, kwargs), 1 / self.weight) if self._weighs(module) else None

    def _weighs(self, module: nn.Module) -> bool:
        return self.weight != 1.0 and module.training and torch.is_grad_enabled()


def _multiplied(tree: Any, factor: float) -> Any:
    """`tree`, through whose tensors gradients come back multiplied by `factor`."""

    def one(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.requires_grad:
            tensor = tensor.view_as(tensor)
            tensor.register_hook(lambda gradient: gradient * factor)
        return tensor

    return map_tensors(one, tree)
