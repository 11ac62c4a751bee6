"""The checks that ranks hold the same values where the plan assumes it."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from .ddp import inner
from .experts import divided_experts
from .plan import Plan, PlanError
from .rules import not_equal
from .tree import local, tensors
from .variables import find_objects
from .world import gather

__all__ = ["OutsideParameters", "persistent_buffers", "require_equal_replicas", "require_same_batch"]


def persistent_buffers(parts: Sequence[nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the buffers that are part of the model's state. The others may differ between ranks."""
    for prefix, module in (each for part in parts for each in inner(part).named_modules()):
        for key, buffer in module.named_buffers(recurse=False):
            if key not in module._non_persistent_buffers_set:
                yield f"{prefix}.{key}".lstrip("."), buffer


def require_equal_replicas(parts: Sequence[nn.Module], plan: Plan, mesh: DeviceMesh, buffers: bool) -> None:
    """Raises on all ranks if data-parallel ranks differ in a parameter or a buffer that they all hold."""
    experts = {
        tensor: each.replicas for each in divided_experts(*parts) for tensor in (*each.parameters(), *each.buffers())
    }
    named = [each for part in parts for each in inner(part).named_parameters()]
    held: dict[dist.ProcessGroup, dict[str, torch.Tensor]] = {}
    for name, tensor in [*named, *(persistent_buffers(parts) if buffers else ())]:
        groups = [experts.get(tensor) or mesh["dp"].get_group()]
        if isinstance(tensor, DTensor):
            placed = zip(tensor.device_mesh.mesh_dim_names or (), tensor.placements, strict=False)
            if dims := {dim: placement for dim, placement in placed if dim != plan.tensor_dim}:
                groups = [tensor.device_mesh.get_group(dim) for dim, each in dims.items() if each.is_replicate()]
        for group in groups:
            if group.size() > 1:
                held.setdefault(group, {})[name] = tensor
    wrong = [name for group, values in held.items() for name in _differing(values, group, mesh.device_type)]
    name = next((names[0] for names in gather(wrong) if names), None)
    # Under pp, the parameter may be on another stage.
    if name and any(gather(name in dict(named))):
        raise PlanError(
            f"{name} differs between ranks after the optimizer's step, so they train different models. Change "
            "weights and gradients in the same way on every rank: divide the loss by a rank's own count, and not the "
            "gradients. Use loss.backward(), because torch.autograd.grad does not combine the ranks' gradients"
        )
    if name:
        raise not_equal(
            f"each rank has changed the buffer {name} with its own samples or random numbers (if the training does not "
            "depend on it, register it with persistent=False)"
        )


class OutsideParameters:
    """Finds parameters that the script trains although no sharded model has them, so that nothing averages them."""

    def __init__(self) -> None:
        self._versions: dict[torch.Tensor, int] = {}

    def check(self, parts: Sequence[nn.Module], group: dist.ProcessGroup) -> None:
        """Raises on all ranks of `group` if such parameters have changed since the last call, and now differ."""
        own = {param for part in parts for param in part.parameters()}
        optimizers = find_objects(lambda each: issubclass(type(each), torch.optim.Optimizer))
        params = [
            param for each in optimizers for held in vars(each).get("param_groups", ()) for param in held["params"]
        ]
        before = self._versions
        self._versions = {param: param._version for param in params if type(param) is nn.Parameter and param not in own}
        changed = [param for param, version in self._versions.items() if before.get(param, version) != version]
        everyone = gather([_checksum(param).tolist() for param in changed], group)
        if changed and len(set(map(len, everyone))) == 1:
            sums = torch.tensor(everyone)
            if (wrong := _unequal(sums.amax(0), sums.amin(0))).any():
                raise not_equal(
                    f"the script trains a parameter of shape {tuple(changed[int(wrong.nonzero()[0])].shape)} that is "
                    "in no sharded model, and each rank has given it other values (make it a part of the model, or call "
                    "run.shard for its module)"
                )


def require_same_batch(batch: Any, plan: Plan, mesh: DeviceMesh) -> None:
    """Raises on all ranks if the ranks that compute one part of a batch together were given different data."""
    mine = [(tuple(tensor.shape), _checksum(tensor).tolist()) for tensor in tensors(batch)]
    everyone = gather((mesh["dp"].get_local_rank(), mine))
    first: dict[int, int] = {}
    for rank, (part, theirs) in enumerate(everyone):
        other = first.setdefault(part, rank)
        ours = everyone[other][1]
        alike = [shape for shape, _ in theirs] == [shape for shape, _ in ours]
        if (
            not alike
            or _unequal(*(torch.tensor([sums for _, sums in each]).view(-1, 2) for each in (theirs, ours))).any()
        ):
            setting = f"pp={plan.pp}" if plan.tensor_ranks == 1 else f"{plan.tensor_dim}={plan.tensor_ranks}"
            raise PlanError(
                f"{setting} needs the same batch on ranks {other} and {rank}, but theirs differ. Load it with "
                'run.batches, or divide the data by run.mesh["dp"].get_local_rank() and use the same seeds'
            )


def _differing(values: dict[str, torch.Tensor], group: dist.ProcessGroup, device: str) -> list[str]:
    sums = torch.stack([_checksum(tensor).to(device) for tensor in values.values()])
    extremes = torch.stack([sums, -sums])
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group=group)
    return [name for name, wrong in zip(values, _unequal(extremes[0], -extremes[1]).tolist(), strict=True) if wrong]


@torch.no_grad()
def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the norm and the sum. A hash would not tolerate the rounding errors of nondeterministic kernels."""
    values = local(tensor).to_dense()
    values = (torch.view_as_real(values) if values.is_complex() else values).float()
    return torch.stack([torch.linalg.vector_norm(values), values.sum()]).nan_to_num()


def _unequal(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
    return ((one - other).abs() > 1e-5 * one.abs().amax(1, keepdim=True)).any(1)
