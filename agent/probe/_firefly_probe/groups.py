"""The progress of each process group, from its sequence number and torch's flight recorder."""

from __future__ import annotations

import os
import pickle
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import torch
from torch.distributed import distributed_c10d

from .failure import user_line

_MAX_MEMBERS = 1024
_NATIVE_STACK_VARIABLES = ("TORCH_FR_CPP_STACK", "TORCH_NCCL_TRACE_CPP_STACK")


def progress(thread: int | None, wait_location: str) -> list[dict[str, Any]]:
    """The group with the oldest incomplete operation is first. On a GPU, the later ones are queued behind that one.

    `thread` is the training thread. `wait_location` is the line at which it is blocked in a collective, if it is.
    """
    world: Any = distributed_c10d._world
    # The program may destroy a group meanwhile.
    names, ranks, default = dict(world.pg_names), dict(world.pg_group_ranks), world.default_pg
    backends = {group: _backends(group) for group in names if group in ranks}
    recorders = {name for named in backends.values() for name in named}
    incomplete = _without_batched_messages(_incomplete_entries(recorders, with_stacks=False))
    if incomplete and _can_read_stacks():
        # torch cannot convert a file name that is not UTF-8.
        with suppress(RuntimeError, UnicodeError):
            times = {entry["time_created_ns"] for entry in incomplete}
            incomplete = [e for e in _incomplete_entries(recorders, with_stacks=True) if e["time_created_ns"] in times]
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
                "location": (_call_site(entries[0], thread) or wait_location) if entries else "",
            }
        )
    order = [entry["process_group"][0] for entry in incomplete]
    return sorted(groups, key=lambda group: order.index(group["name"]) if group["operation"] else len(order))


def _can_read_stacks() -> bool:
    """torch imports Inductor to resolve a stack, unless an optimizer has. It takes seconds to resolve native frames."""
    has_native_frames = any(os.environ.get(name, "0") != "0" for name in _NATIVE_STACK_VARIABLES)
    return "_inductor" in vars(torch) and not has_native_frames


def _call_site(entry: dict[str, Any], thread: int | None) -> str:
    """The line that started an operation. The stacks of autograd's threads do not contain the program's lines."""
    if entry.get("thread_id", str(thread)) != str(thread):
        return ""
    return user_line([(frame["filename"], frame["line"], frame["name"]) for frame in entry.get("frames", ())][::-1])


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


def _incomplete_entries(backends: set[str], with_stacks: bool) -> list[dict[str, Any]]:
    """The oldest is first. Without completed entries, a dump takes about 3 ms."""
    module: Any = torch._C._distributed_c10d
    dumps = []
    if hasattr(module, "_dump_fr_trace"):
        try:
            dumps += [module._dump_fr_trace(True, with_stacks, True, name) for name in backends]
        except TypeError:  # before torch 2.15, there is one recorder for all backends except NCCL
            dumps.append(module._dump_fr_trace(True, with_stacks, True))
    if hasattr(module, "_dump_nccl_trace"):
        dumps.append(module._dump_nccl_trace(True, with_stacks, True))
    # A backend that cannot report completion retires its entries at once.
    entries = [entry for dump in dumps for entry in pickle.loads(dump).get("entries", ()) if not entry.get("retired")]
    return sorted((entry for entry in entries if entry["state"] != "completed"), key=lambda e: e["time_created_ns"])


def _without_batched_messages(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """ProcessGroupNCCL leaves the messages of a batch "scheduled" for good. Only the batch's own entry completes."""
    module: Any = torch._C._distributed_c10d
    if not hasattr(module, "_dump_nccl_trace") or not any(entry.get("is_p2p") for entry in entries):
        return entries
    history = pickle.loads(module._dump_nccl_trace(True, False, False)).get("entries", ())
    batches = {_batch_id(entry) for entry in history if _is_batch(entry)}
    return [entry for entry in entries if _is_batch(entry) or _batch_id(entry) not in batches]


def _is_batch(entry: dict[str, Any]) -> bool:
    return bool(entry["profiling_name"].endswith(":coalesced"))


def _batch_id(entry: dict[str, Any]) -> tuple[Any, ...]:
    return entry["process_group"][0], entry.get("p2p_seq_id"), entry.get("is_p2p")
