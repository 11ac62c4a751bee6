"""FIREFLY_INTRA_NODE=nccl: NCCL carries the GPU tensors of groups within one node, and ffreduce everything else."""

import os
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from ._torch_versions import since

__all__ = ["VARIABLE", "assign", "enabled"]

VARIABLE = "FIREFLY_INTRA_NODE"

_device: torch.device | None = None
"""The `device_id` of a default group that spans nodes."""


def enabled() -> bool:
    value = os.environ.get(VARIABLE) or "ffreduce"
    if value not in ("ffreduce", "nccl"):
        raise ValueError(f"cannot create a process group: {VARIABLE} is {value!r}; set it to nccl or ffreduce")
    if value == "nccl" and not since(14):
        raise ValueError(f"cannot create a process group: {VARIABLE}=nccl needs torch 2.14 or newer; upgrade or unset it")
    return value == "nccl" and dist.is_nccl_available() and torch.cuda.is_available()


def assign(options: Any, nccl_options: object, backend: Any) -> Any:
    """Returns what torch is to use for a new group: the ffreduce `backend`, or a group that also has NCCL."""
    global _device
    group, is_default = options.process_group, not options.global_ranks_in_group
    if is_default:
        _device = None
    if group.bound_device_id is not None and group.bound_device_id.type != "cuda":
        return backend
    if backend.stats()["remote_peers"]:
        if is_default:
            # With a bound device, DeviceMesh would split this backend, and every part would be ffreduce.
            _device, group.bound_device_id = group.bound_device_id, None
        return backend
    group.bound_device_id = group.bound_device_id or _device
    nccl = _create_nccl(options, nccl_options)
    # torch would register one backend for all devices. It leaves the registration to a creator that returns a group.
    if torch.device("cpu") not in group._device_types:
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.CUSTOM, backend)
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, nccl)
    return group


def _create_nccl(options: Any, nccl_options: object) -> Any:
    """The name "nccl" cannot be looked up, because FIREFLY_INSTALL_AS may have replaced it."""
    options.store = dist.PrefixStore("nccl/", options.store)
    if getattr(distributed_c10d, "_NCCL_LEGACY_AVAILABLE", True):
        return distributed_c10d._create_nccl_process_group(options, nccl_options)
    return distributed_c10d._create_nccl2_process_group(options, nccl_options)
