"""The torch.distributed backend `ffreduce`: registration, names, counters."""

import atexit
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from . import _affinity, _environment, _intra_node, _torch_save, _torch_versions

NAME = "ffreduce"
# Ranks of a job in which each has a connection of its own to the store, besides torch's. The store's server may be in
# torchrun, with a limit of 1,024 descriptors that no rank can raise.
_MOST_WITH_TWO_CONNECTIONS = 256


def _native():
    """The compiled part, loaded at the first group and not before: it is tied to one torch version."""
    try:
        from ._build import TORCH_VERSION
    except ImportError:
        raise ImportError(
            "firefly's native part is missing, so ffreduce is unavailable: the package was built without a C++ compiler, "
            "or this is a source directory. Use the backend gloo, install a wheel, or install g++ and the Python "
            "headers and run `pip install ./python` in Firefly's repository"
        ) from None
    # Within a minor version torch keeps what the native part uses.
    built_for = ".".join(TORCH_VERSION.split(".")[:2])
    if torch.__version__.split(".")[:2] != built_for.split("."):
        raise ImportError(
            f"firefly was built for torch {TORCH_VERSION}, but torch {torch.__version__} is installed now. "
            f"Run `pip install 'torch=={built_for}.*'`; or install a wheel of firefly that was built for this torch, "
            "as `pip install --force-reinstall --no-deps ./python` in Firefly's repository does"
        )
    first = "_C" not in globals()
    from . import _C

    if first:
        globals()["_C"] = _C
        # Progress threads end before the interpreter does.
        atexit.register(_C.shutdown_all)
        _torch_save.install()
    return _C


def _serving(group, native):
    """The backend of ours that serves another device of this process group already, if there is one.

    "cpu:gloo,cuda:nccl" asks for two backends by two names; where both are ours, one serves both, as
    torch wants it of backends of one type."""
    for device in getattr(group, "_device_types", ()):
        backend = group._get_backend(device)
        backend = getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL
        if isinstance(backend, native.FireflyBackend):
            return backend
    return None


def _creator(name: str):
    def create(options, backend_options):
        options = _torch_versions.backend_options(options)
        if getattr(backend_options, "encryption_psk", None) is not None:
            raise NotImplementedError("ffreduce takes no encryption_psk: it encrypts TCP by itself, and RDMA not at all")
        hybrid = _intra_node.enabled()
        if backend_options is not None and not hybrid:
            _environment.warn_of_options(backend_options)
        if options.enable_reconfigure:
            raise NotImplementedError("ffreduce cannot reconfigure a group; create a new one instead")
        if not hybrid:  # NCCL reads its own settings
            _environment.warn_once()
        timeout = options.timeout
        if not isinstance(timeout, timedelta):
            timeout = timedelta(seconds=float(timeout))
        native = _native()
        backend = _serving(options.process_group, native)
        if backend is not None:
            backend._serve_also(name)
            return backend
        # torch numbers the groups that all ranks make. With use_local_synchronization only the members come.
        by_all = options.group_id.isdecimal()
        if by_all and isinstance(options.split_from, native.FireflyBackend):
            # The world is there already: the group is formed through it, and needs no store.
            ranks = [int(rank) for rank in options.global_ranks_in_group]
            backend = options.split_from._split(ranks, timeout, name, options.group_id)
        else:
            world = dist.get_world_size() if dist.is_initialized() else options.group_size
            shares = world > _MOST_WITH_TWO_CONNECTIONS
            with _affinity.device_hint(options.process_group):
                backend = native.FireflyBackend(
                    options.store, options.group_rank, options.group_size, timeout, name, options.group_id, shares
                )
        return _intra_node.assign(options, backend_options, backend) if hybrid else backend

    return create


def _devices() -> list[str]:
    """What torch was built for, as its own backends name it: whether there is a device shows when it is used."""
    accelerator = torch.accelerator.current_accelerator()
    return ["cpu", accelerator.type] if accelerator else ["cpu"]


def register() -> None:
    """Registers `ffreduce` with torch.distributed; torch calls this through the package's entry point."""
    if not hasattr(dist.Backend, NAME.upper()):
        dist.Backend.register_backend(NAME, _creator(NAME), extended_api=True, devices=_devices())


def install_as(*names: str) -> None:
    """Makes other backend names select ffreduce, as in `install_as("nccl", "gloo")`.

    It applies to groups created afterwards, for CPU and device tensors. `get_backend()` still returns the
    requested name.
    """
    for name in names:
        name = name.lower()
        if not name.replace("-", "_").isidentifier():
            raise ValueError(f"{name!r} is not a valid torch.distributed backend name")
        # As a custom backend, whatever the name: for the types GLOO and NCCL torch casts to its own
        # classes (DDP's logger) and makes device tensors (barrier).
        for registered in dict.fromkeys((name, _torch_versions.plugin_name(name))):
            dist.Backend.register_backend(registered, _creator(name), extended_api=True, devices=_devices())
        # torch takes gloo for a backend that feeds the flight recorder by itself; this one does not.
        getattr(distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", set()).discard(name)


def stats(group: dist.ProcessGroup | None = None) -> dict:
    """Returns this rank's counters for a group (default: all ranks) since its creation.

    transport                 "shm", "rdma", "tcp", several joined by "+", or "none" (a group of one)
    shm_bytes_*, tcp_bytes_*, rdma_bytes_*  bytes moved through shared memory, TCP and RDMA
    copied_bytes  payload bytes copied in user space for network transfers
    tracked_bytes             memory of this process's live tensors that may stay registered for RDMA
    reduced_bytes             input bytes that this rank has reduced
    memory_read, memory_written  passes over memory by this rank's threads and devices, in bytes
    ops_*                     operations submitted, completed, failed
    operations                per kind: calls, bytes (of the larger side of each call on this rank) and
                              seconds during which at least one operation of the kind was in flight
    """
    group = group or dist.group.WORLD
    if group is None:
        raise ValueError("no process group: call torch.distributed.init_process_group first")
    backend = _serving(group, _native())
    if backend is None:
        raise ValueError(f"the group's backend is {group.name()!r}, but only ffreduce groups have counters")
    return backend.stats()
