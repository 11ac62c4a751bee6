"""The progress of each process group, from its sequence number and torch's flight recorder."""

from __future__ import annotations

import json
import pickle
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
    configs = {group: _backend_names(config) for group, config in dict(world.pg_backend_config).items()}
    incomplete = _incomplete_entries({name for backends in configs.values() for name in backends.values()})
    groups = []
    for group, name in names.items():
        if group not in ranks or group not in configs or (enqueued := _enqueued(group, configs[group])) is None:
            continue
        entries = [entry for entry in incomplete if entry["process_group"][0] == name]
        members = list(ranks[group])
        groups.append(
            {
                "name": name,
                "backend": ",".join(sorted(set(configs[group].values()))),
                "size": len(members),
                "members": [] if group is default else members[:_MAX_MEMBERS],
                "enqueued": max(enqueued, len(entries)),
                "completed": max(0, enqueued - len(entries)),
                "operation": entries[0]["profiling_name"].split(":", 1)[-1] if entries else "",
                "location": location if entries else "",
            }
        )
    return sorted(groups, key=lambda group: not group["operation"])


def _backend_names(config: str) -> dict[str, str]:
    """Parses "cpu:gloo,cuda:nccl"."""
    return {pair.partition(":")[0]: pair.partition(":")[2] for pair in config.split(",")}


def _enqueued(group: Any, backends: dict[str, str]) -> int | None:
    """The operations that the group's backends have started. None if none of them counts."""
    counts = {}
    for device, name in backends.items():
        with suppress(RuntimeError):
            counts[name] = group._get_backend(torch.device(device))._get_sequence_number_for_group()
    return sum(counts.values()) if counts else None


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
