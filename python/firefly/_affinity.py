"""The PCI address of a group's device, from which the core chooses nearby network adapters."""

import contextlib
import os
from collections.abc import Iterator, Mapping

import torch

VARIABLE = "FIREFLY_DEVICE"


def _address(properties) -> str | None:
    """The PCI address in a device's properties, as the kernel writes it."""
    parts = [getattr(properties, f"pci_{part}_id", None) for part in ("domain", "bus", "device")]
    if parts[1] is None or parts[2] is None:
        return None
    return f"{parts[0] or 0:04x}:{parts[1]:02x}:{parts[2]:02x}.0"


def _by_local_rank(gpus: list[str], environment: Mapping[str, str]) -> str | None:
    """The likely GPU of a rank that has not selected one yet: the visible GPU with its local rank."""
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    if visible is not None:
        numbers = visible.split(",")
        if not all(number.isdecimal() and int(number) < len(gpus) for number in numbers):
            return None
        gpus = [gpus[int(number)] for number in numbers]
    local = environment.get("LOCAL_RANK", "")
    if len(gpus) == 1:
        return gpus[0]
    return gpus[int(local)] if local.isdecimal() and int(local) < len(gpus) else None


def _find(group) -> str | None:
    device = getattr(group, "bound_device_id", None)
    if device is not None and device.type == "cpu":
        return None
    if torch.cuda.is_initialized():
        return _address(torch.cuda.get_device_properties(device))
    # Asking torch would initialise CUDA, which forked children could then not use.
    with contextlib.suppress(OSError):
        return _by_local_rank(sorted(os.listdir("/proc/driver/nvidia/gpus")), os.environ)
    return None


@contextlib.contextmanager
def device_hint(group) -> Iterator[None]:
    """Passes the device to the core through the environment while a group is formed, unless the user has set one."""
    address = None if os.environ.get(VARIABLE) else _find(group)
    if address is None:
        yield
        return
    os.environ[VARIABLE] = address
    try:
        yield
    finally:
        os.environ.pop(VARIABLE, None)
