"""BatchNorm with the statistics of the global batch. torch's SyncBatchNorm does not run on CPUs."""

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Replicate
from torch.nn.modules.batchnorm import _BatchNorm

from .ddp import inner
from .plan import Plan, PlanError
from .rules import not_equal
from .tree import local, whole
from .world import is_dry_run

__all__ = ["BatchNorms", "microbatch_error"]


def microbatch_error(name: str) -> PlanError:
    return not_equal(
        f"{name} is a BatchNorm layer in training mode, which needs the statistics of all microbatches at once (use "
        "GroupNorm or LayerNorm, or a plan without `microbatch` and `pp`)"
    )


class BatchNorms:
    """Replaces the forward pass of a model's BatchNorm layers."""

    def __init__(self, parts: Sequence[nn.Module], plan: Plan, group: dist.ProcessGroup) -> None:
        self._plan, self._group = plan, group
        self.microbatched = plan.reproducible
        """Whether the rank computes its part of the batch in several passes."""
        self.skipped: list[str] | None = None
        """If this is a list, layers that would use the batch's statistics only add their names to it."""
        for name, module in (each for part in parts for each in inner(part).named_modules()):
            if type(module).forward in (_BatchNorm.forward, nn.SyncBatchNorm.forward):
                module.forward = partial(self._forward, name, module, module.forward)  # type: ignore[method-assign]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """A copy of the model also normalises over the global batch."""
        return self

    def _forward(self, name: str, module: Any, forward: Callable[..., Any], input: torch.Tensor) -> torch.Tensor:
        if not module.training and (module.running_mean is not None or not torch.is_grad_enabled()):
            return forward(input)
        if self.skipped is not None:
            self.skipped.append(name)
            if self._plan.pp > 1:
                # A pipeline must still see that the layer changes its buffers.
                torch.autograd.graph.increment_version([*map(local, module.buffers())])
            return input
        # A reproducible run has its own error for running statistics.
        if self._plan.reproducible and module.running_mean is not None:
            return forward(input)
        if self.microbatched:
            raise microbatch_error(name)
        return self._synchronised(name, module, input) if self._plan.dp > 1 else forward(input)

    @torch.compiler.disable
    def _synchronised(self, name: str, module: Any, input: torch.Tensor) -> torch.Tensor:
        module._check_input_dim(input)
        full = whole(input)
        values = full.to(torch.promote_types(full.dtype, torch.float32))
        variance, mean = (each.double() for each in torch.var_mean(values, [0, *range(2, full.ndim)], correction=0))
        count, layer = full.numel() // len(mean), zlib.crc32(name.encode())
        moments = (
            count * torch.cat([mean, variance + mean * mean]) if count else values.sum() + mean.new_zeros(2 * len(mean))
        )
        sums = _Sum.apply(torch.cat([mean.new_tensor([layer, count]), moments]), self._group)
        if not is_dry_run() and sums[0] != layer * self._plan.dp:
            raise not_equal(f"this rank runs the BatchNorm layer {name} while another rank runs a different one")
        total, (mean, squares) = sums[1].detach(), (sums[2:] / sums[1].detach()).chunk(2)
        variance = (squares - mean * mean).clamp(min=0)
        if module.training and module.track_running_stats:
            with torch.no_grad():
                batches = local(module.num_batches_tracked).add_(1)
                momentum = 1 / int(batches) if module.momentum is None else module.momentum
                for buffer, value in (module.running_mean, mean), (module.running_var, variance * total / (total - 1)):
                    local(buffer).lerp_(value.to(buffer.dtype), momentum)
        scale = (variance + module.eps).rsqrt() * (1 if module.weight is None else whole(module.weight))
        shift = (0 if module.bias is None else whole(module.bias)) - mean * scale
        scale, shift = (each.to(values.dtype).view(-1, *[1] * (full.ndim - 2)) for each in (scale, shift))
        output = torch.addcmul(shift, values, scale).to(full.dtype)
        return DTensor.from_local(output, input.device_mesh, [Replicate()]) if isinstance(input, DTensor) else output


class _Sum(torch.autograd.Function):
    """A differentiable all-reduce."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
        ctx.group, total = group, tensor.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        return _Sum.apply(gradients[0], ctx.group), None
