"""The gathering of evaluation results from the data-parallel ranks."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from .tree import map_tensors
from .world import gather

__all__ = ["gather_results"]


def gather_results(results: Any, group: dist.ProcessGroup, pad: float | None) -> Any:
    """Implements `Run.gather`."""
    return _join(gather(map_tensors(_on_cpu, results), group), pad)


def _on_cpu(tensor: torch.Tensor) -> torch.Tensor:
    full = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
    # A pickled view would carry its entire storage.
    return full.detach().to("cpu", copy=True)


def _join(parts: list[Any], pad: float | None) -> Any:
    first = parts[0]
    if isinstance(first, Mapping):
        if any(part.keys() != first.keys() for part in parts):
            raise ValueError(f"cannot gather results: the ranks have different keys: {[list(part) for part in parts]}")
        return {key: _join([part[key] for part in parts], pad) for key in first}
    if isinstance(first, tuple):
        return tuple(_join(list(items), pad) for items in zip(*parts, strict=True))
    if isinstance(first, list):
        return [item for part in parts for item in part]
    if not isinstance(first, torch.Tensor):
        return parts
    parts = [torch.atleast_1d(part) for part in parts]
    shapes = [tuple(part.shape[1:]) for part in parts]
    if len(set(shapes)) == 1:
        return torch.cat(parts)
    if pad is None:
        raise ValueError(f"cannot gather results: the ranks' samples have the shapes {shapes}; pass `pad=` to pad them")
    largest = [max(sizes) for sizes in zip(*shapes, strict=True)]
    joined = first.new_full((sum(map(len, parts)), *largest), pad)
    for rows, part in zip(joined.split([len(part) for part in parts]), parts, strict=True):
        rows[tuple(map(slice, part.shape))] = part
    return joined
