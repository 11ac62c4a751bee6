"""Block-quantised FP8 weights, as DeepSeek-V3 publishes them: `weight`, and a scale per block in `weight_scale_inv`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from firefly.checkpoint import CheckpointError
from firefly.checkpoint.foreign import Stored, read_whole
from firefly.checkpoint.layout import Box

__all__ = ["dequantized"]

_SCALE_SUFFIX = "_scale_inv"
_FP8_DTYPES = (torch.float8_e4m3fn, torch.float8_e5m2)


def dequantized(stored: Mapping[str, Stored], quantization: Mapping[str, Any]) -> dict[str, Stored]:
    """Returns the stored tensors without the scales. Reading a quantised one applies its scales.

    quantization  the model's `quantization_config`
    """
    found = dict(stored)
    for name, weight in stored.items():
        scales = found.pop(name + _SCALE_SUFFIX, None)
        if scales is None:
            continue
        # Without a block size, each matrix has one scale.
        block = (1,) * (len(weight.shape) - 2) + tuple(quantization.get("weight_block_size") or weight.shape[-2:])
        grid = tuple(-(-size // step) for size, step in zip(weight.shape, block, strict=False))
        fits = len(block) == len(weight.shape) and _without_ones(scales.shape) == _without_ones(grid)
        if (
            weight.dtype not in _FP8_DTYPES
            or not fits
            or not (scales.dtype.is_floating_point or scales.dtype == torch.uint8)
        ):
            raise CheckpointError(
                f"cannot load {name} from {weight.file}: {weight.dtype}{list(weight.shape)} with the scales "
                f"{scales.dtype}{list(scales.shape)} is not FP8 in blocks of {list(block[-2:])}. Check "
                "`weight_block_size` in config.json, or dequantize the model with transformers"
            )
        found[name] = _Dequantized(
            name, weight.file, weight.offset, torch.float32, weight.shape, weight, scales, block, grid
        )
    return found


def _without_ones(shape: tuple[int, ...]) -> list[int]:
    return [size for size in shape if size != 1]


@dataclass(frozen=True)
class _Dequantized(Stored):
    """The f32 values of a quantised tensor. The last block of a dimension may be incomplete."""

    weight: Stored
    scales: Stored
    block: tuple[int, ...]
    grid: tuple[int, ...]

    def read(self, box: Box, into: torch.Tensor) -> None:
        stored = read_whole(self.scales).view(self.grid)
        # Scales in bytes are exponents, in the format E8M0.
        scales = (stored.view(torch.float8_e8m0fnu) if stored.dtype == torch.uint8 else stored).float()
        for dim, (first, size, step) in enumerate(zip(box.offset, box.size, self.block, strict=True)):
            scales = scales.index_select(dim, torch.arange(first, first + size, device="cpu") // step)
        into.copy_(scales.mul_(read_whole(self.weight, box).float()))
