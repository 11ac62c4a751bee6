"""What torch's process groups can carry, whoever serves them. Imports torch only when it is asked."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def device_of(group: "ProcessGroup | None") -> str:
    """The type of device that a few numbers go through the group on. A backend's name does not tell: there are several
    of NCCL, and FIREFLY_INSTALL_AS gives them to groups of CPUs."""
    import torch.distributed as dist

    kinds = [device.type for device in getattr(group or dist.group.WORLD, "_device_types", ())]
    return "cpu" if "cpu" in kinds or not kinds else kinds[0]
