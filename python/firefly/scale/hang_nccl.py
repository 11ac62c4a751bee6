"""NCCL's operations in flight, from torch's flight recorder. A wait for them happens on the GPU, not in a function."""

import json
import time
from typing import Any

from torch._C import _distributed_c10d

from firefly._torch_versions import since

from .hang import Wait

__all__ = ["group_key", "pending"]


def group_key(group_name: str) -> str:
    """NCCL numbers its operations separately from the group's CPU backend."""
    return f"{group_name}/nccl"


def pending(backend_names: set[str]) -> Wait | None:
    """The oldest incomplete operation of the NCCL group that was used last. It copies the recorder, so it is not cheap."""
    entries = sorted(_active_entries(backend_names), key=lambda entry: entry["time_created_ns"])
    if not entries:
        return None
    group = entries[-1]["process_group"][0]
    entry = next(entry for entry in entries if entry["process_group"][0] == group)
    operation = "NCCL " + entry["profiling_name"].partition(":")[2]
    number = 0 if entry["is_p2p"] else entry["collective_seq_id"]
    seconds = time.time() - entry["time_created_ns"] / 1e9
    return Wait(operation, group_key(group), number, seconds, None, on_device=True)


def _active_entries(backend_names: set[str]) -> list[dict[str, Any]]:
    """The original NCCL backend has a recorder of its own. Since torch 2.15, the others record under their names."""
    module: Any = _distributed_c10d
    dumps = [module._dump_fr_trace_json(True, True, name) for name in backend_names if since(15)]
    if hasattr(module, "_dump_nccl_trace_json"):
        dumps.append(module._dump_nccl_trace_json(True, True))
    return [entry for dump in dumps for entry in json.loads(dump).get("entries", ()) if entry["state"] != "completed"]
