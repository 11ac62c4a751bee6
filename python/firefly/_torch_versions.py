"""Replacements for what the older supported versions of torch lack.

They use torch's private names. That is safe here, because each applies only to releases that no longer change.
"""

import sys
from collections.abc import Callable
from functools import wraps
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed import distributed_c10d

__all__ = ["backend_options", "plugin_name", "since"]

_VERSION = tuple(int(part) for part in torch.__version__.split(".")[:2])
_PREFIX = "ffreduce_as_"
_served: set[str] = set()


def since(minor: int) -> bool:
    """Whether torch is at least version 2.`minor`."""
    return _VERSION >= (2, minor)


def backend_options(options: Any) -> Any:
    """The options of a backend's creator, with the fields that torch passes since 2.14."""
    if since(14):
        return options
    frame = sys._getframe()
    while frame.f_code.co_name != "_new_process_group_helper" and frame.f_back:
        frame = frame.f_back
    names = ("store", "group_rank", "group_size", "timeout", "group_id", "global_ranks_in_group")
    return SimpleNamespace(
        **{name: getattr(options, name) for name in names},
        process_group=frame.f_locals.get("pg"),
        split_from=frame.f_locals.get("split_from"),
        enable_reconfigure=False,
    )


def plugin_name(name: str) -> str:
    """The name to register a backend under, so that it serves groups that ask for `name`.

    Before 2.14, torch builds its own backends by name without consulting the registry."""
    if since(14):
        return name
    if not _served:
        distributed_c10d._new_process_group_helper = _with_aliases(distributed_c10d._new_process_group_helper)
    _served.add(name)
    return _PREFIX + name


def _with_aliases(new_group: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(new_group)
    def aliased(size: int, rank: int, ranks: list[int], backend: Any, *args: Any, **kwargs: Any) -> Any:
        config = distributed_c10d.BackendConfig(backend)
        names = config.get_device_backend_map()
        if not _served.intersection(names.values()):
            return new_group(size, rank, ranks, backend, *args, **kwargs)
        aliases = {device: _PREFIX + name if name in _served else name for device, name in names.items()}
        if backend in _served:
            alias = _PREFIX + backend
        else:
            alias = ",".join(f"{device}:{name}" for device, name in aliases.items())
        group, store = new_group(size, rank, ranks, distributed_c10d.Backend(alias), *args, **kwargs)
        if store is not None:
            # `get_backend` must return the requested name.
            distributed_c10d._world.pg_map[group] = backend, store
            distributed_c10d._world.pg_backend_config[group] = str(config)
            if all(name in _served for name in names.values()):
                group._set_default_backend(distributed_c10d.ProcessGroup.BackendType.CUSTOM)
        return group, store

    return aliased
