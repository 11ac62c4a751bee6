"""The division of a collated batch into microbatches."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch.utils._pytree import tree_map

from firefly.data_order import share

from .plan import PlanError
from .tree import count_samples, map_tensors, tensors

__all__ = ["select_rows", "split_batch"]


def split_batch(batch: Any, pieces: Sequence[range]) -> list[Any]:
    """Returns the microbatches with the samples `pieces`, which cover the batch."""
    if len(pieces) == 1:
        return [batch]
    samples, rows = pieces[-1].stop, count_samples(batch)
    if rows == 1 and len(bounds := _sequence_bounds(batch)) > len(pieces):
        # A sample can be empty, or be several sequences.
        parts = pieces if len(bounds) == samples + 1 else _even(len(bounds) - 1, len(pieces))
        return [_unpack(batch, bounds[part.start : part.stop + 1], part.start) for part in parts]
    time_first = rows != samples and {each.shape[1] for each in tensors(batch) if each.ndim > 1} == {samples}
    if not len(pieces) <= rows <= samples or time_first:
        raise PlanError(
            f"microbatch: cannot split a batch into {len(pieces)} microbatches, because its {samples} samples were "
            f"collated into a first dimension of {rows}. Put the samples along the first dimension, or pack them into "
            "one row with `position_ids`"
        )
    return [select_rows(batch, part, rows) for part in (pieces if rows == samples else _even(rows, len(pieces)))]


def _even(items: int, parts: int) -> list[range]:
    return [share(range(items), part, parts) for part in range(parts)]


def select_rows(batch: Any, part: range | list[int], rows: int) -> Any:
    """Returns the rows `part` of a batch that has `rows` of them."""

    def of_tensor(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.ndim == 0 or len(tensor) == 1:
            return tensor
        if len(tensor) != rows:
            raise PlanError(
                f"microbatch: cannot split a batch of {rows} samples that has a tensor of shape {tuple(tensor.shape)}. "
                "Put the samples along the first dimension of every tensor"
            )
        return tensor[part.start : part.stop] if isinstance(part, range) else tensor[part]

    def per_sample(value: Any) -> bool:
        """Collators leave strings and other plain values in lists."""
        plain = isinstance(value, list | tuple) and all(isinstance(each, str | bytes | int | float) for each in value)
        return plain and len(value) == rows

    sliced = map_tensors(of_tensor, batch)
    return tree_map(lambda x: type(x)(x[at] for at in part) if per_sample(x) else x, sliced, is_leaf=per_sample)


def _sequence_bounds(batch: Any) -> list[int]:
    """Returns the start of each sequence in a packed row, and the row's end."""
    positions = batch.get("position_ids") if isinstance(batch, Mapping) else None
    if not isinstance(positions, torch.Tensor) or positions.ndim != 2:
        return []
    restarts = (positions[0].diff() != 1).nonzero().flatten() + 1
    return [0, *restarts.tolist(), positions.shape[1]]


def _unpack(batch: Mapping[str, Any], bounds: Sequence[int], first: int) -> dict[str, Any]:
    """Returns the sequences between `bounds`, of which the first has the index `first`."""
    length = batch["position_ids"].shape[1]
    result = {}
    for key, value in batch.items():
        if key.startswith("cu_seq_lens"):
            value = value.new_tensor([bound - bounds[0] for bound in bounds])
        elif key.startswith("max_length"):
            value = max(end - start for start, end in pairwise(bounds))
        elif isinstance(value, torch.Tensor) and value.shape[:2] == (1, length):
            value = value[:, bounds[0] : bounds[-1]]
            value = value - first if key == "seq_idx" else value
        elif isinstance(value, torch.Tensor) and value.ndim:
            raise PlanError(
                f"microbatch: cannot split `{key}` of shape {tuple(value.shape)} in a packed batch of {length} tokens. "
                "Remove it from the batch, or give it one value per token"
            )
        result[key] = value
    return result
