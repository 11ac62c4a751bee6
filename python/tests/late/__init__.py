"""The device `late`; see device.cpp. A process keeps it for good: load it in ranks, not in the parent."""

import ctypes
import hashlib
import importlib.util
import os
import subprocess
import sysconfig
import types
from pathlib import Path

import torch

HERE = Path(__file__).resolve().parent


def build() -> Path:
    """The compiled device; takes half a minute after a change."""
    source = HERE / "device.cpp"
    root = Path(torch.__file__).parent
    state = hashlib.sha256(source.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    output = HERE.parent.parent / "build" / f"late-{state}" / "late_device.so"
    if not output.exists():
        output.parent.mkdir(parents=True, exist_ok=True)
        part = output.with_suffix(f".{os.getpid()}")
        includes = [root / "include", root / "include/torch/csrc/api/include", sysconfig.get_path("include")]
        subprocess.run(
            [
                *[os.environ.get("CXX", "c++"), "-shared", "-fPIC", "-std=c++20", "-O1", str(source), "-o", str(part)],
                *[f"-isystem{path}" for path in includes],
                *[f"-L{root / 'lib'}", "-ltorch_python", "-ltorch_cpu", "-ltorch", "-lc10"],
            ],
            check=True,
        )
        part.rename(output)
    return output


def load():
    """Makes the device known to torch. The result has `violations()`: copies that touched memory which had been
    freed; `capture(on)`: whether streams claim to be captured into a graph; `hang(on)`: whether events never come;
    `register(on)`: whether memory can be registered; `registered()`: bytes that have been; `waits(on)`: whether streams
    can wait for numbers in memory;
    `refuse(times)`: so many questions about events fail; returns how many were left."""
    ctypes.CDLL(str(build()), mode=ctypes.RTLD_GLOBAL)  # as torch loads the libraries of its devices
    spec = importlib.util.spec_from_file_location("late_device", build())
    native = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(native)
    torch.utils.rename_privateuse1_backend("late")
    device = types.ModuleType("torch.late")
    device.is_available = lambda: True
    device.device_count = torch.accelerator.device_count
    device.current_device = torch.accelerator.current_device_index
    device.set_device = torch.accelerator.set_device_index
    device._is_in_bad_fork = lambda: False
    device.manual_seed_all = lambda seed: None
    torch._register_device_module("late", device)
    torch.utils.generate_methods_for_privateuse1_backend()
    torch.empty(1, pin_memory=True)  # before that torch takes no memory for pinned
    return native
