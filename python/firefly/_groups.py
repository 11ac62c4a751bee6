"""Properties of process groups, for any backend. torch is imported only on use."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def device_of(group: "ProcessGroup | None") -> str:
    """The device type on which to send a few numbers through a group.

    The backend's name is no guide: NCCL has several names, and FIREFLY_INSTALL_AS gives them to CPU groups.
    """
    import torch.distributed as dist

    kinds = [device.type for device in getattr(group or dist.group.WORLD, "_device_types", ())]
    return "cpu" if "cpu" in kinds or not kinds else kinds[0]


def backend_of(group: "ProcessGroup", device_type: str) -> Any:
    """The backend that carries a group's tensors on a type of device, or None."""
    for device in getattr(group, "_device_types", ()):
        if device.type == device_type:
            backend = group._get_backend(device)
            return getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL
    return None


def nccl_backends() -> list[tuple["ProcessGroup", Any]]:
    """This rank's groups that really use NCCL, whatever their name, each with that backend."""
    import torch.distributed as dist

    groups = list(dist.distributed_c10d._world.pg_map) if dist.is_available() else []
    backends = [(group, backend_of(group, "cuda")) for group in groups]
    return [
        (group, backend) for group, backend in backends if backend is not None and backend.name().startswith("nccl")
    ]
