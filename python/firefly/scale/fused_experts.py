"""Expert parallelism for layers that stack their experts' weights, as the models of transformers do.

Such a module has parameters of the shape (experts, ...), and is called with tokens, their experts and their weights.
The parameters become DTensors that are sharded by expert, so checkpoints keep the model's names and shapes. Tokens are
sent to the ranks of their experts, where the module's own `forward` computes them.
"""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

from .overlap import all_to_all_single
from .tensor_ops import from_shard
from .tree import ScaledGradient

__all__ = ["Dispatcher", "fused_experts"]


def fused_experts(*modules: nn.Module) -> list[Any]:
    """Returns the submodules that hold stacked experts."""
    return [each for module in modules for each in module.modules() if _is_fused(each)]


def _is_fused(module: nn.Module) -> bool:
    count, params = vars(module).get("num_experts"), list(module.parameters(recurse=False))
    return (
        count is not None
        and any(param.ndim == 3 for param in params)
        and all(param.shape[:1] == (count,) for param in params)
        and len(params) == len(list(module.parameters()))
        and len(inspect.signature(type(module).forward).parameters) == 4
    )


class Dispatcher:
    """Shards a module of stacked experts, and replaces its `forward`."""

    def __init__(self, experts: Any, expert_mesh: DeviceMesh | None, tensor_mesh: DeviceMesh | None) -> None:
        """Shards over `expert_mesh`, whose ranks have different tokens, or else over `tensor_mesh`."""
        mesh = tensor_mesh if expert_mesh is None else expert_mesh
        assert mesh is not None
        self._experts, self._forward, self._tensor_mesh = experts, experts.forward, tensor_mesh
        sharded = experts.num_experts % mesh.size() == 0
        self._group = mesh.get_group() if sharded else None
        self._ranks = mesh.size() if sharded else 1
        self._divides_tokens = sharded and expert_mesh is None
        # An expert receives the summed gradients of the data-parallel ranks, where other parameters get their mean.
        self._scale = 1 if expert_mesh is None else self._ranks
        for key, param in list(experts.named_parameters(recurse=False)):
            tensor = distribute_tensor(param.detach(), mesh, [Shard(0) if sharded else Replicate()], src_data_rank=None)
            experts.register_parameter(key, nn.Parameter(tensor, param.requires_grad))
        experts.forward = self.forward

    @torch.compiler.disable
    def forward(self, *args: torch.Tensor, **kwargs: torch.Tensor) -> torch.Tensor:
        """Returns each token's weighted sum of its experts' outputs."""
        given = inspect.signature(self._forward).bind(*args, **kwargs).args if kwargs else args
        mesh = self._tensor_mesh
        if mesh is None:
            return self._mix(*given)
        placement = Shard(0) if self._divides_tokens else Replicate()
        full = [each if isinstance(each, DTensor) else DTensor.from_local(each, mesh, [Replicate()]) for each in given]
        output = self._mix(*(each.redistribute(placements=[placement]).to_local() for each in full))
        return from_shard(output, mesh, placement, given[0].shape).redistribute(placements=[Replicate()])

    @staticmethod
    def split_sizes(counts: torch.Tensor, tokens: int) -> list[int]:
        """Returns the number of tokens per rank. A dry run replaces this with an even share of `tokens`."""
        return counts.sum(1).tolist()

    def _mix(self, tokens: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        if self._group is None:
            with self._local_experts():
                return self._forward(tokens, chosen, weights)
        order = chosen.flatten().argsort(stable=True)
        counts = chosen.flatten().long().bincount(minlength=self._experts.num_experts).view(self._ranks, -1)
        arrived = torch.empty_like(counts)
        dist.all_to_all_single(arrived, counts, group=self._group)
        sent, received = self.split_sizes(counts, len(order)), self.split_sizes(arrived, len(order))
        inputs = all_to_all_single(tokens[order // chosen.shape[1]], received, sent, self._group)
        experts = torch.arange(counts.shape[1], device=counts.device).repeat(self._ranks)
        experts = experts.repeat_interleave(arrived.flatten(), output_size=sum(received))
        outputs = all_to_all_single(self._compute(inputs, experts), sent, received, self._group)
        outputs = outputs[order.argsort()].view(*chosen.shape, outputs.shape[-1])
        return (outputs * weights.unsqueeze(-1)).sum(1).to(tokens.dtype)

    def _compute(self, tokens: torch.Tensor, experts: torch.Tensor) -> torch.Tensor:
        # One extra token keeps the parameters and the exchange in the graph of a rank that received none.
        tokens = torch.cat([ScaledGradient.apply(tokens, self._scale), tokens.new_zeros(1, tokens.shape[1])])
        experts = torch.cat([experts, experts.new_zeros(1)]).unsqueeze(1)
        with self._local_experts():
            outputs = self._forward(tokens, experts, tokens.new_ones(experts.shape))
        return ScaledGradient.apply(outputs[:-1], 1 / self._scale)

    @contextmanager
    def _local_experts(self) -> Iterator[None]:
        """Makes the module look as if it had only this rank's experts."""
        module = self._experts
        count, params = module.num_experts, dict(module.named_parameters(recurse=False))
        module.num_experts = count // self._ranks
        module._parameters.update({key: param.to_local() for key, param in params.items()})
        try:
            yield
        finally:
            module.num_experts = count
            module._parameters.update(params)
