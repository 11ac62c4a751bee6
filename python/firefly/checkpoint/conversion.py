"""The renaming and fusing of stored tensors, by the conversion rules of transformers."""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from transformers import core_model_loading as rules
from transformers.conversion_mapping import get_model_conversion_mapping

from .foreign import Source, Stored, full_box, read_whole
from .layout import Box, CheckpointError
from .reading import within

__all__ = ["convert"]


def convert(model: Any, stored: Mapping[str, Stored], expected: Mapping[str, torch.Tensor]) -> dict[str, Source]:
    """Returns the stored tensors under their names in `model`, which has the tensors `expected`. Reads no data."""
    transforms = get_model_conversion_mapping(model)
    renamings = [each for each in transforms if isinstance(each, rules.WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, rules.WeightConverter)]
    by_pattern = {pattern: each for each in converters for pattern in each.source_patterns}
    names, prefix = dict(expected), model.base_model_prefix
    sources: dict[str, Source] = {}
    conversions: dict[str, _Conversion] = {}
    # The order numbers the experts of a fused tensor.
    for key in sorted(stored, key=rules.dot_natural_key):
        name, pattern = rules.rename_source_key(key, renamings, converters, prefix, names)
        if name not in names and key in names:
            name, pattern = key, None
        if pattern is None or name not in names:
            sources[name] = stored[key]
        else:
            conversion = conversions.setdefault(name, _Conversion(model, name, by_pattern[pattern], {}))
            conversion.inputs.setdefault(pattern, []).append(stored[key])
    for conversion in conversions.values():
        for name, like in conversion.run(meta=True).items():
            sources[name] = _Converted(conversion, name, like.dtype, tuple(like.shape))
    return sources


@dataclass(frozen=True)
class _Conversion:
    """One application of a rule, with its stored tensors by source pattern."""

    model: Any
    name: str
    rule: Any
    inputs: dict[str, list[Stored]]

    @property
    def stacks(self) -> bool:
        """Whether each index of the result's first dimension is made from one tensor of each pattern."""
        first, *rest = self.rule.operations
        joins = all(type(each) is rules.Concatenate and each.dim > 0 for each in rest)
        return type(first) is rules.MergeModulelist and first.dim == 0 and joins

    def run(self, meta: bool = False, only: slice = slice(None)) -> dict[str, torch.Tensor]:
        rule = copy.deepcopy(self.rule)
        for pattern, tensors in self.inputs.items():
            for each in tensors[only]:
                # No local name, so that the rule can free each input once it is used.
                rule.add_tensor(self.name, each.name, pattern, _like(each) if meta else read_whole(each))
        try:
            results = rule.convert(self.name, model=self.model, config=self.model.config)
        except (RuntimeError, ValueError, KeyError, IndexError) as error:
            first = next(iter(self.inputs.values()))[0]
            raise CheckpointError(
                f"cannot build {self.name} from {first.name} and related tensors in {first.file}: {error}; check "
                "that the files are complete and belong to this model"
            ) from error
        return {name: value[0] if isinstance(value, list) else value for name, value in results.items()}


def _like(stored: Stored) -> torch.Tensor:
    return torch.empty(stored.shape, dtype=stored.dtype, device="meta")


@dataclass(frozen=True)
class _Converted:
    """One result of a conversion."""

    conversion: _Conversion
    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]

    def read(self, box: Box, into: torch.Tensor) -> None:
        if not self.conversion.stacks:
            into.copy_(within(self.conversion.run()[self.name], box, full_box(self.shape)))
            return
        # One expert at a time, and only this rank's: stacking all would need several times the layer's memory.
        part, whole = Box(box.offset[1:], box.size[1:]), full_box(self.shape[1:])
        for index, row in enumerate(into, box.offset[0]):
            row.copy_(within(self.conversion.run(only=slice(index, index + 1))[self.name][0], part, whole))
