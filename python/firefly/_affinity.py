"""The PCI address of a group's device, from which the core chooses nearby network adapters."""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch

VARIABLE = "FIREFLY_DEVICE"
_DRIVER_GPUS = Path("/proc/driver/nvidia/gpus")


def _address(properties) -> str | None:
    """The PCI address in a device's properties, as the kernel writes it."""
    parts = [getattr(properties, f"pci_{part}_id", None) for part in ("domain", "bus", "device")]
    if parts[1] is None or parts[2] is None:
        return None
    return f"{parts[0] or 0:04x}:{parts[1]:02x}:{parts[2]:02x}.0"


def _addresses_by_uuid(directory: Path) -> dict[str, str]:
    """The PCI address of each GPU that the driver describes in `directory`."""
    found = {}
    for path in directory.glob("*/information"):
        with contextlib.suppress(OSError):
            if uuid := re.search(r"^GPU UUID:\s*(\S+)", path.read_text(), re.MULTILINE):
                found[uuid[1]] = path.parent.name
    return found


def _by_local_rank(
    gpus: list[str], environment: Mapping[str, str], by_uuid: Mapping[str, str] | None = None
) -> str | None:
    """The likely GPU of a rank that has not selected one yet: the visible GPU with its local rank."""
    visible = environment.get("CUDA_VISIBLE_DEVICES")
    if visible is not None:
        known = {str(number): gpu for number, gpu in enumerate(gpus)} | dict(by_uuid or {})
        names = visible.split(",")
        if not all(name in known for name in names):
            return None
        gpus = [known[name] for name in names]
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
        return _by_local_rank(sorted(os.listdir(_DRIVER_GPUS)), os.environ, _addresses_by_uuid(_DRIVER_GPUS))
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
