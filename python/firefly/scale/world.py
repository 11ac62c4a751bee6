"""The start of a run: the process group, the check that all ranks match, and the device mesh."""

import contextlib
import os
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

import firefly
from firefly import _intra_node

from .plan import Plan, PlanError

__all__ = ["Mismatch", "agree", "expert_mesh", "gather", "is_dry_run", "join", "make_mesh", "restored_generators"]


class Mismatch(RuntimeError):
    """The ranks have different plans, or different versions of torch or firefly."""


def join(backend: str | None, plan: str, store: dist.Store | None = None) -> torch.device:
    """Forms the default group unless the caller has, and returns this rank's device."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    device = accelerator or torch.device("cpu")
    if accelerator is not None:
        at = int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count()
        torch.accelerator.set_device_index(at)
        device = torch.device(accelerator.type, at)
    if not dist.is_initialized():
        backend = backend or _default_backend(device, plan)
        if store is not None:
            rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
            dist.init_process_group(backend, store=store, rank=rank, world_size=size)
        elif "WORLD_SIZE" in os.environ:
            dist.init_process_group(backend)
        else:
            dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    return device


def _default_backend(device: torch.device, plan: str) -> str:
    with contextlib.suppress(PlanError):  # raised later, when the ranks have compared their plans
        if Plan.parse(plan).reproducible:
            # Only ffreduce's sums do not depend on the ranks, so no group may be left to NCCL.
            os.environ.pop(_intra_node.VARIABLE, None)
            return "ffreduce"
    if device.type == "cpu" or _intra_node.enabled():
        return "ffreduce"
    return f"cpu:ffreduce,{device.type}:{dist.Backend.default_device_backend_map[device.type]}"


def is_dry_run() -> bool:
    """Whether `check` runs the script, in which the other ranks do not exist."""
    return dist.get_backend() == "fake"


def restored_generators(*devices: torch.device) -> contextlib.AbstractContextManager[Any]:
    """A context after which torch's random generators of the CPU and of `devices` are as before."""
    others = list({device for device in devices if device.type != "cpu"})
    return torch.random.fork_rng(others, device_type=others[0].type if others else "cuda")


def gather(value: Any, group: dist.ProcessGroup | None = None) -> list[Any]:
    """The values of all ranks, on every rank."""
    everyone: list[Any] = [value] * dist.get_world_size(group)
    if not is_dry_run():
        dist.all_gather_object(everyone, value, group=group)
    return everyone


def agree(plan: str) -> None:
    """Raises on every rank if any rank has another plan, or another version of torch or firefly."""
    mine = {"the plan": plan, "torch": torch.__version__, "firefly": firefly.__version__}
    everyone = gather(mine)
    for rank, other in enumerate(everyone):
        for what, value in other.items():
            if value != everyone[0][what]:
                raise Mismatch(f"ranks differ: {what} is {value} on rank {rank} and {everyone[0][what]} on rank 0")


def make_mesh(plan: Plan, device: torch.device) -> DeviceMesh:
    """The mesh of a plan whose `dp` is known. It always has `dp`, and `pp` and `tp` if the plan does.

    With `copies`, `dp` is flattened from `copies` and `shard`, and all three dimensions are available.
    """
    sizes = {"pp": plan.pp, "copies": plan.copies, "shard": plan.dp // plan.copies, plan.tensor_dim: plan.tensor_ranks}
    if plan.copies == 1:
        sizes = {"pp": plan.pp, "dp": plan.dp, plan.tensor_dim: plan.tensor_ranks}
    # Each dimension costs process groups, even if its size is 1.
    sizes = {name: size for name, size in sizes.items() if size > 1 or name in ("dp", "shard")}
    mesh = init_device_mesh(device.type, tuple(sizes.values()), mesh_dim_names=tuple(sizes))
    if plan.copies > 1:
        mesh["copies", "shard"]._flatten("dp")
    return mesh


def expert_mesh(plan: Plan, mesh: DeviceMesh) -> DeviceMesh | None:
    """The `dp` ranks as (`replicas`, `ep`). The ranks of one row share the experts of a layer."""
    if plan.ep == 1:
        return None
    return mesh["dp"]._unflatten(0, (plan.dp // plan.ep, plan.ep), ("replicas", "ep"))
