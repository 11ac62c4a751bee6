"""The global gradient norm, over gradients that are partly sharded and partly replicated."""

from collections.abc import Sequence
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from .ddp import inner
from .experts import moe_layers
from .plan import Plan
from .stages import runner, ties
from .tree import local

__all__ = ["clip"]


def clip(parts: Sequence[nn.Module], plan: Plan, most: float) -> torch.Tensor:
    """Scales the gradients to a norm of at most `most`. Returns the previous norm on every rank."""
    duplicates = _tied_duplicates(parts, plan)
    experts = {param for layer in moe_layers(*parts) for param in layer.experts.parameters()}
    params = [param for part in parts for param in part.parameters() if param.grad is not None]
    grads = [param.grad for param in params if param.grad is not None]
    if not grads:
        raise RuntimeError("there are no gradients to clip: call this after backward(), and not with InBackward")
    norms = torch.stack([norm.float() for norm in torch._foreach_norm([local(grad) for grad in grads])])
    if dist.get_world_size() == plan.dp and not plan.zero and plan.ep == 1:
        # Every rank has all gradients.
        total = torch.linalg.vector_norm(norms)
    else:
        ranks = plan.dp * plan.tensor_ranks
        copies = [
            (ranks // plan.ep if param in experts else ranks) / _shard_count(grad)
            for param, grad in zip(params, grads, strict=True)
        ]
        shares = [0.0 if param in duplicates else 1 / number for param, number in zip(params, copies, strict=True)]
        squares = (norms.square() * torch.tensor(shares, device=norms.device)).sum()
        dist.all_reduce(squares)
        total = squares.sqrt()
    # torch cannot scale DTensors of different meshes in one call, and experts have their own mesh.
    groups: dict[Any, list[nn.Parameter]] = {}
    for param, grad in zip(params, grads, strict=True):
        groups.setdefault(getattr(grad, "device_mesh", None), []).append(param)
    for group in groups.values():
        nn.utils.clip_grads_with_norm_(group, most, total)
    return total


def _tied_duplicates(parts: Sequence[nn.Module], plan: Plan) -> set[nn.Parameter]:
    """Returns the tied parameters that an earlier pipeline stage already counts."""
    if plan.pp == 1:
        return set()
    stages = {runner(inner(part)).number: inner(part) for part in parts}
    return {
        part.get_parameter(tie.names[1]) for at, part in stages.items() for tie in ties(part) if tie.stages[1] == at
    }


def _shard_count(grad: torch.Tensor) -> int:
    """Returns the number of distinct shards of a gradient."""
    if not isinstance(grad, DTensor):
        return 1
    placed = zip(grad.device_mesh.shape, grad.placements, strict=True)
    return prod(size for size, placement in placed if not placement.is_replicate())
