"""The assembly of a sharded model's full tensors on rank 0."""

import math
from collections.abc import Iterable

import torch
from torch import nn

from firefly.checkpoint import CheckpointError
from firefly.checkpoint.foreign import full_box
from firefly.checkpoint.layout import Box
from firefly.checkpoint.matching import held_tensors
from firefly.checkpoint.ranks import Ranks
from firefly.checkpoint.reading import within

__all__ = ["FullTensors"]


class FullTensors:
    """A model's tensors, wherever their parts are. All ranks must make the same calls."""

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._ranks, self._held = ranks, held_tensors(model)
        self.meta: dict[str, torch.Tensor] = {}
        """The shape and dtype of each full tensor."""
        self._holders: dict[str, dict[Box, int]] = {}
        for rank, theirs in enumerate(ranks.gather({name: each.held for name, each in self._held.items()})):
            for name, held in theirs.items():
                self.meta[name] = torch.empty(held.shape, dtype=getattr(torch, held.dtype), device="meta")
                for box in held.boxes:
                    self._holders.setdefault(name, {}).setdefault(box, rank)
        for name, holders in self._holders.items():
            if sum(box.elements for box in holders) != math.prod(self.meta[name].shape):
                raise CheckpointError(f"cannot gather {name}: the ranks' parts do not add up to the full tensor")

    def gather(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        """Returns the full tensors on rank 0, in CPU memory, and nothing on other ranks."""
        found, me = {}, self._ranks.rank
        for name in names:
            like = self.meta[name]
            if me == 0:
                found[name] = torch.empty_like(like, device="cpu")
            for box, holder in self._holders[name].items():
                if me == holder:
                    part = self._held[name].local[self._held[name].held.boxes.index(box)]
                    if me:
                        self._ranks.send(_bytes(part.contiguous()), 0)
                elif me == 0:
                    part = torch.empty(box.size, dtype=like.dtype, device="cpu")
                    self._ranks.receive(_bytes(part), holder)
                if me == 0:
                    within(found[name], box, full_box(tuple(like.shape))).copy_(part)
        return found


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(-1).view(torch.uint8)
