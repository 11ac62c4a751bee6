"""The progress of each process group, from its sequence number and torch's flight recorder."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import torch
from torch.distributed import distributed_c10d

_MAX_MEMBERS = 1024


def progress(location: str) -> list[dict[str, Any]]:
    """Groups with incomplete operations are first. `location` is the line at which the training thread waits."""
    world: Any = distributed_c10d._world
    # The program may destroy a group meanwhile.
    names, ranks, default = dict(world.pg_names), dict(world.pg_group_ranks), world.default_pg
    backends = {group: _backends(group) for group in names if group in ranks}
    incomplete = _incomplete_entries({name for named in backends.values() for name in named})
    groups = []
    for group, named in backends.items():
        enqueued = _enqueued(named.values())
        if enqueued is None:
            continue
        entries = [entry for entry in incomplete if entry["process_group"][0] == names[group]]
        members = list(ranks[group])
        groups.append(
            {
                "name": names[group],
                "backend": ",".join(sorted(named)),
                "size": len(members),
                "members": [] if group is default else members[:_MAX_MEMBERS],
                "enqueued": max(enqueued, len(entries)),
                "completed": max(0, enqueued - len(entries)),
                "operation": entries[0]["profiling_name"].split(":", 1)[-1] if entries else "",
                "location": location if entries else "",
            }
        )
    return sorted(groups, key=lambda group: not group["operation"])


def _backends(group: Any) -> dict[str, Any]:
    """By their own names, which the recorder uses. For example, torch may serve "nccl" with "nccl2"."""
    backends = {}
    with suppress(RuntimeError):
        for device in group._device_types:
            backend = group._get_backend(device)
            backends[backend.name()] = backend
    return backends


def _enqueued(backends: Iterable[Any]) -> int | None:
    """The operations that the backends have started. None if none of them counts."""
    counts = []
    for backend in backends:
        with suppress(RuntimeError):
            counts.append(backend._get_sequence_number_for_group())
    return sum(counts) if counts else None


def _incomplete_entries(backends: set[str]) -> list[dict[str, Any]]:
    """The oldest is first. Without stack traces and completed entries, a dump takes about 3 ms."""
    module: Any = torch._C._distributed_c10d
    dumps = []
    if hasattr(module, "_dump_fr_trace_json"):
        try:
            dumps += [json.loads(module._dump_fr_trace_json(True, True, name)) for name in backends]
        except TypeError:  # before torch 2.15, there is one recorder for all backends except NCCL
            dumps.append(json.loads(module._dump_fr_trace_json(True, True)))
    if hasattr(module, "_dump_nccl_trace"):
        dumps.append(pickle.loads(module._dump_nccl_trace(True, False, True)))
    # A backend that cannot report completion retires its entries at once.
    entries = [entry for dump in dumps for entry in dump.get("entries", ()) if not entry.get("retired")]
    return sorted((entry for entry in entries if entry["state"] != "completed"), key=lambda e: e["time_created_ns"])
