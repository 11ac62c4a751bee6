"""Checksums of tensors and values, with which ranks compare their replicas."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from . import native
from .memory import Memory, is_plain, pack

__all__ = ["checksum", "rows_of"]

_MIN_SAMPLED_BYTES = 4096
_DEVICE_BATCH_BYTES = 8 << 20
"""This bounds the temporary memory on a device."""
_MULTIPLIER = 0x2545F4914F6CDD1D


def rows_of(tensor: torch.Tensor, turn: int, turns: int) -> torch.Tensor:
    """The rows to compare in this turn. Any `turns` consecutive turns cover the whole tensor."""
    if turns == 1 or tensor.nbytes <= _MIN_SAMPLED_BYTES:
        return tensor
    rows = tensor.shape[0]
    count = -(-rows // turns)
    start = turn % -(-rows // count) * count
    return tensor[start : start + count]


def checksum(items: Iterable[Any], memory: Memory) -> int:
    """A checksum of a sequence of tensors and encoded values. `memory` receives the results of devices."""
    sums: list[int] = []
    on_device: dict[torch.device, list[torch.Tensor]] = {}
    # All parameters of an optimizer's group share one value.
    known: dict[int, int] = {}
    for item in items:
        if not isinstance(item, torch.Tensor):
            if id(item) not in known:
                known[id(item)] = native.crc32c(json.dumps(item, sort_keys=True).encode())
            sums.append(known[id(item)])
            continue
        plain = item if is_plain(item) else item.resolve_conj().resolve_neg().contiguous()
        if not plain.is_cpu:
            on_device.setdefault(plain.device, []).append(plain.as_strided((plain.numel(),), (1,)).view(torch.uint8))
        elif plain.nbytes:
            sums.append(native.crc32c_at(plain.data_ptr(), plain.nbytes))
    for device, parts in on_device.items():
        host = memory.reserve(8, device)
        pack([_device_checksum(parts)], [(0, 8)], host)
        sums.append(int(host[:8].view(torch.int64)))
    # Hashes of integers are the same in every process.
    return hash(tuple(sums)) >> 2


def _device_checksum(parts: list[torch.Tensor]) -> torch.Tensor:
    """A sum of 32-bit words, weighted by position."""
    padding = parts[0].new_zeros(3)
    total = padding.new_zeros((), dtype=torch.int64)
    for batch in _batches(parts):
        words = torch.cat([*batch, padding[: -sum(map(len, batch)) % 4]]).view(torch.int32)
        weights = torch.arange(len(words), device=words.device).square_().mul_(2 * _MULTIPLIER).add_(1)
        total = total * _MULTIPLIER + weights.mul_(words).sum()
    return total


def _batches(parts: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    batch: list[torch.Tensor] = []
    size = 0
    for piece in (piece for part in parts for piece in part.split(_DEVICE_BATCH_BYTES)):
        if size + len(piece) > _DEVICE_BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(piece)
        size += len(piece)
    yield batch
