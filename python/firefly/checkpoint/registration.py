"""The registration of host memory with an accelerator, which lets copies run without blocking the host.

torch's pinned allocator is not used: it rounds sizes up to a power of two, never frees them, and cannot pin a file.
"""

import ctypes
import os
import warnings
import weakref
from typing import Any

import torch

__all__ = ["Registration"]

_PORTABLE = 1
"""cudaHostRegisterPortable: the registration is valid for all devices of the process."""


class Registration:
    """Keeps `memory` registered and mapped for its own lifetime. If that fails, copies are still correct but block."""

    def __init__(self, memory: torch.Tensor, device: torch.device) -> None:
        register = _runtime_function(device, "HostRegister")
        if register is None:
            _warn(device, "its runtime has no such function")
            return
        # The calls create a context on the current device.
        with torch.accelerator.device_index(device.index):
            error = register(ctypes.c_void_p(memory.data_ptr()), ctypes.c_size_t(memory.nbytes), _PORTABLE)
            if error:
                _runtime_function(device, "GetLastError")()  # or the next kernel launch would report the error
                _warn(device, f"error {error}")
                return
        weakref.finalize(self, _unregister, memory, device, os.getpid()).atexit = False


def _unregister(memory: torch.Tensor, device: torch.device, process: int) -> None:
    if os.getpid() == process:  # a forked child cannot use the device
        with torch.accelerator.device_index(device.index):
            _runtime_function(device, "HostUnregister")(ctypes.c_void_p(memory.data_ptr()))


def _runtime_function(device: torch.device, name: str) -> Any:
    """torch loads the CUDA and ROCm runtimes with global symbols."""
    return getattr(ctypes.CDLL(None), ("hip" if torch.version.hip else device.type) + name, None)


def _warn(device: torch.device, cause: str) -> None:
    warnings.warn(
        f"cannot register checkpoint memory with {device}: {cause}. Copies from the device will block training; "
        "check that the job has enough host memory",
        stacklevel=2,
    )
