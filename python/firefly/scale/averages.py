"""The script's own copies of weights. Checkpoints include those that change, such as a moving average."""

import weakref
import zlib
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel
from torch.utils._pytree import tree_leaves

from firefly.checkpoint.state import Varying, named_tensors

from .plan import PlanError
from .tree import local
from .variables import Path, attributes, find_paths, name_of, unique, value_at

__all__ = ["Averages", "sampled_checksum"]

# So many values of each tensor show whether it has changed.
_SAMPLED = 64
# Longer lists hold data, and not copies of parameters.
_MAX_TENSORS = 100_000


class Averages(Varying):
    """The modules, and the lists and dictionaries of tensors, that the script's variables lead to."""

    def __init__(self) -> None:
        self._known: dict[str, _Copy] = {}
        self._searched = False

    def find(
        self, sharded: Container[nn.Module], models: Sequence[Sequence[torch.Tensor]], also: Mapping[str, Any]
    ) -> None:
        """Looks through the script's variables at the start of a loop. `models` has each model's parameters."""
        named = [*also.values()]
        own = {_address(each) for each in chain(*models, tree_leaves(named)) if isinstance(each, torch.Tensor)}
        trained = [{param.shape for param in params if param.requires_grad} for params in models]

        def wanted(value: Any) -> bool:
            if issubclass(type(value), nn.Module):
                return not any(each in sharded for each in value.modules())
            shapes = set(_shapes(value).values())
            similar = any(len(shapes & theirs) * 2 > len(theirs) for theirs in trained)
            return similar and own.isdisjoint(map(_address, _held(value).values()))

        found = list(find_paths(wanted, named, (Optimizer,)))
        modules = [value for _, value in found if isinstance(value, nn.Module)]
        skipped = {each for module in modules for each in module.modules() if each is not module}
        is_first, self._searched = not self._searched, True
        self._known = {name: each for name, each in self._known.items() if each.tensors()}
        for path, value in found:
            if isinstance(value, nn.Module):
                saved = isinstance(value, AveragedModel) or any(value is each for each in named)
                if saved or value in skipped or any(isinstance(each, FSDPModule) for each in value.modules()):
                    continue
            if not any(each.current() is value for each in self._known.values()):
                self._known[unique(name_of(path), self._known)] = _Copy(path, value, is_first)

    def entries(self) -> dict[str, Any]:
        # A module itself would be copied in the background, although the script may change it before the next step.
        return {name: each.state() for name, each in self._known.items() if each.has_changed()}

    def targets(self, saved: set[str]) -> dict[str, Any]:
        names = {name.partition(".")[0] for name in saved}
        targets = {name: each.state() for name, each in self._known.items() if name in names and each.tensors()}
        missing = sorted(names - set(targets))
        # A script may keep its average only on rank 0.
        if dist.get_rank() == 0 and missing:
            raise PlanError(
                f"cannot resume the run: the checkpoint has the weights of `{missing[0]}`, but the script has no such "
                "variable yet, or it is still empty. Create and fill it before the first run.batches loop"
            )
        return targets

    def install(self, entries: dict[str, Any]) -> None:
        for name, each in self._known.items():
            if name in entries:
                each.install(entries[name]["counters"])


class _Copy:
    """One module, list or dictionary, with the counters of the object that holds it."""

    def __init__(self, path: Path, value: Any, is_early: bool) -> None:
        self._path, shapes = path, _shapes(value)
        # The script may assign a new list or dictionary in each step. If a loop has made it, it is then only temporary.
        identity = None if is_early else [weakref.ref(each) for each in _held(value).values()]

        def is_same(each: Any) -> bool:
            if _shapes(each) != shapes or identity is None:
                return _shapes(each) == shapes
            return all(known() is now for known, now in zip(identity, _held(each).values(), strict=True))

        self.current: Callable[[], Any] = (
            weakref.ref(value) if isinstance(value, nn.Module) else partial(value_at, path, is_same)
        )
        self._checksum: int | None = sampled_checksum(self.tensors())
        self._initial = self._counters()

    def tensors(self) -> list[torch.Tensor]:
        """Returns the parameters, or nothing if the script no longer has them."""
        value = self.current()
        return [*value.parameters()] if isinstance(value, nn.Module) else [*_held(value).values()]

    def has_changed(self) -> bool:
        tensors = self.tensors()
        if tensors and self._checksum is not None and self._checksum != sampled_checksum(tensors):
            self._checksum = None
        return bool(tensors) and self._checksum is None

    def state(self) -> dict[str, Any]:
        value = self.current()
        counters = [[key, each] for key, each in self._counters().items() if each != self._initial.get(key)]
        # Under `dp`, the names of a model's parameters have DDP's prefix.
        held = {str(key).removeprefix("module."): each for key, each in _held(value).items()}
        return {"weights": named_tensors(value) if isinstance(value, nn.Module) else held, "counters": counters}

    def install(self, counters: list[Any]) -> None:
        self._checksum = None
        self._holder().update(counters)

    def _holder(self) -> dict[Any, Any]:
        """Returns the attributes of a class for moving averages, whose decay may depend on its number of updates."""

        def holds(value: Any) -> bool:
            held = {} if issubclass(type(value), dict) else attributes(value)
            is_trainer = any(issubclass(type(each), Optimizer) for each in held.values())
            return not is_trainer and held.get(self._path[-1], held) is self.current()

        return attributes(value_at(self._path[:-1], holds)) if len(self._path) > 1 else {}

    def _counters(self) -> dict[str, int]:
        return {key: each for key, each in self._holder().items() if type(each) is int}


def _held(value: Any) -> dict[Any, torch.Tensor]:
    """Returns the items of a list, tuple or dictionary that has only dense tensors without gradients."""
    if type(value) not in (list, tuple, dict, OrderedDict) or len(value) > _MAX_TENSORS:
        return {}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    held = {}
    for key, each in items:
        if type(key) not in (str, int) or type(each) not in (torch.Tensor, DTensor):
            return {}
        if each.layout != torch.strided or each.requires_grad or each.is_meta or each.is_nested:
            return {}
        held[key] = each
    return held


def _shapes(value: Any) -> dict[Any, torch.Size]:
    return {key: each.shape for key, each in _held(value).items()}


def _address(tensor: torch.Tensor) -> int:
    """Empty shards and sparse tensors have no address."""
    return (tensor.layout == torch.strided and local(tensor.detach()).data_ptr()) or id(tensor)


def sampled_checksum(tensors: Iterable[torch.Tensor]) -> int:
    """Reads values, because a tensor's version does not count the changes that are made through `.data`."""
    samples = [
        values.flatten()[:: max(values.numel() // _SAMPLED, 1) | 1].float()
        for values in (local(each.data) for each in tensors if not nn.parameter.is_lazy(each))
        if type(values) is torch.Tensor and values.is_floating_point() and not (values.is_meta or values.is_sparse)
    ]
    return zlib.crc32(torch.cat([each.to(samples[0].device) for each in samples]).cpu().numpy().data) if samples else 0
