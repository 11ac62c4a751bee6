"""Properties of process groups, for any backend. torch is imported only on use."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def device_of(group: "ProcessGroup | None") -> str:
    """The device type on which to send a few numbers through a group.

    The backend's name is no guide: NCCL has several names, and FIREFLY_INSTALL_AS gives them to CPU groups.
    """
    import torch.distributed as dist

    kinds = [device.type for device in getattr(group or dist.group.WORLD, "_device_types", ())]
    return "cpu" if "cpu" in kinds or not kinds else kinds[0]
