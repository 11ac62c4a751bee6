"""The script's own copies of weights. Checkpoints include those that change, such as a moving average."""

import re
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Mapping, Sequence
from copy import deepcopy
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

from .ddp import inner
from .held import Held, Variable, refill
from .plan import PlanError
from .tree import local, sampled_checksum
from .variables import Path, attributes, find_paths, name_of, unique, value_at

__all__ = ["Averages"]

# Longer lists hold data, and not copies of parameters.
_MAX_TENSORS, _MAX_COPIES = 100_000, 1000
_DDP_PREFIX = re.compile(r"^(\d+/)?module\.")
_SCOPE = re.compile(r"^(__main__|\w+\(\))/")


class Averages(Varying):
    """The modules, and the lists and dictionaries of tensors, that the script's variables lead to."""

    def __init__(self, held: Held) -> None:
        self._known: dict[str, _Copy] = {}
        self._held, self._searched = held, False

    def find(self, sharded: Container[nn.Module], models: Sequence[nn.Module], also: Mapping[str, Any]) -> None:
        """Looks through the script's variables at the start of a loop."""
        named, params = [*also.values()], [[*model.parameters()] for model in models]
        own = {_address(each) for each in chain(*params, tree_leaves(named)) if isinstance(each, torch.Tensor)}
        trained = [{param.shape for param in some if param.requires_grad} for some in params]

        def is_copy(held: Sequence[torch.Tensor]) -> bool:
            shapes = {each.shape for each in held}
            return any(len(shapes & each) * 2 > len(each) for each in trained) and own.isdisjoint(map(_address, held))

        def wanted(value: Any) -> bool:
            if issubclass(type(value), nn.Module):
                return not any(each in sharded for each in value.modules())
            return is_copy(_tensors(value))

        self._models, self._is_copy = models, lambda value: wanted(value) and is_copy(_tensors(value))
        self._keys = [*map(_names, models)]
        self._add_declared()
        found = list(find_paths(wanted, named, (Optimizer,)))
        modules = [value for _, value in found if isinstance(value, nn.Module)]
        skipped = {each for module in modules for each in module.modules() if each is not module}
        is_first, self._searched = not self._searched, True
        for path, value in found:
            if isinstance(value, nn.Module):
                saved = isinstance(value, AveragedModel) or any(value is each for each in named)
                if saved or value in skipped or any(isinstance(each, FSDPModule) for each in value.modules()):
                    continue
            if not self.has(value):
                self._known[unique(name_of(path), self._known)] = _Copy(path, value, is_first)

    def has(self, value: Any) -> bool:
        return any(each.current() is value for each in self._known.values())

    def _add_declared(self) -> None:
        """Adds the copies that the script has put into variables that were None, empty or new, such as `best`."""
        self._known = {name: each for name, each in self._known.items() if each.tensors()}
        for path, value, start, _ in self._declared():
            is_new = value is not None and not self.has(value)
            # A resume can create only a whole copy of a model, and other new variables are usually temporary.
            if is_new and self._is_copy(value) and (not start.is_added or _names(value) in self._keys):
                self._known[name_of(path)] = _Copy(path[1:], value, is_early=True, has_changed=True)

    def _declared(self) -> list[Variable]:
        return [each for each in self._held.variables() if each.start.scalar is None or self._is_series(each)]

    def _is_series(self, variable: Variable) -> bool:
        """Returns whether a variable is a list that began empty, and may collect copies of a model's `state_dict()`."""
        value = variable.value
        if variable.start.began != [] or type(value) not in (list, deque):
            return False
        return not value or (isinstance(value[0], dict) and _names(value[0]) in self._keys)

    def entries(self) -> dict[str, Any]:
        self._add_declared()
        # A module itself would be copied in the background, although the script may change it before the next step.
        return {name: each.state(self._models) for name, each in self._known.items() if each.has_changed()}

    def targets(self, saved: set[str]) -> dict[str, Any]:
        names = {name.partition(".")[0] for name in saved}
        self._held.expect_names(names)
        for variable in self._declared():
            if (name := name_of(variable.path)) not in names:
                continue
            own = {each.removeprefix(f"{name}.") for each in saved if each.startswith(f"{name}.")}
            for model in self._models:
                if variable.value is None and (copy := _recreated(model, own)) is not None:
                    variable.assign(copy)
                elif self._is_series(variable) and (copies := _recreated_series(model, own)):
                    refill(variable.value, copies)
        self._add_declared()
        targets = {name: each.state([]) for name, each in self._known.items() if name in names}
        missing = sorted(names - set(targets))
        # A script may keep its average only on rank 0.
        if dist.get_rank() == 0 and missing:
            raise PlanError(
                f"cannot resume the run: the checkpoint has the weights of `{_SCOPE.sub('', missing[0])}`, but the script "
                "has no such variable yet, or it is still empty. Create and fill it before the first run.batches loop"
            )
        return targets

    def install(self, entries: dict[str, Any]) -> None:
        for name, each in self._known.items():
            if name in entries:
                each.install(entries[name]["counters"])


class _Copy:
    """One module, list or dictionary, with the counters of the object that holds it."""

    def __init__(self, path: Path, value: Any, is_early: bool, has_changed: bool = False) -> None:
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
        self._checksum = None if has_changed else sampled_checksum(self.tensors())
        self._initial = self._counters()

    def tensors(self) -> list[torch.Tensor]:
        """Returns the parameters, or nothing if the script no longer has them."""
        return _tensors(self.current())

    def has_changed(self) -> bool:
        tensors = self.tensors()
        if tensors and self._checksum is not None and self._checksum != sampled_checksum(tensors):
            self._checksum = None
        return bool(tensors) and self._checksum is None

    def state(self, models: Sequence[nn.Module]) -> dict[str, Any]:
        value = self.current()
        counters = [[key, each] for key, each in self._counters().items() if each != self._initial.get(key)]
        # Under `dp`, the names of a model's parameters have DDP's prefix.
        held = {_DDP_PREFIX.sub(r"\1", str(key)): each for key, each in _held(value).items()}
        state = {"weights": named_tensors(value) if isinstance(value, nn.Module) else held, "counters": counters}
        if isinstance(value, nn.Module):
            trains = any(param.requires_grad for param in value.parameters())
            marks = {_class_mark(value): True, "frozen": not trains, "evaluating": not value.training}
            is_bare = value is inner(value)
        else:
            is_sharded = any(isinstance(param, DTensor) for model in models for param in model.parameters())
            marks = {"dictionary": True, "gathered": is_sharded and DTensor not in map(type, held.values())}
            is_bare = held.keys() == _held(value).keys()
        marks["unwrapped"] = is_bare and any(each is not inner(each) for each in models)
        # `_recreated` runs before any value is loaded, and so sees only the names.
        return state | {mark: True for mark, applies in marks.items() if applies and models}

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
    """Returns the items of a list, tuple or dictionary that has only dense tensors without gradients.

    A list of such dictionaries, such as the weights after each epoch, counts as one."""
    is_short_list = type(value) in (list, deque) and len(value) <= _MAX_COPIES
    if is_short_list and all(type(each) in (dict, OrderedDict) and _held(each) for each in value):
        return {f"{at}/{key}": tensor for at, each in enumerate(value) for key, tensor in each.items()}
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


def _recreated(model: nn.Module, saved: set[str]) -> Any:
    """Returns a copy of a model or of its `state_dict()`, if that is what the entries `saved` are from."""
    source = inner(model) if "unwrapped" in saved else model
    if any(f"weights.{name}" not in saved for name in _names(model)):
        return None
    if "gathered" in saved:
        state = source.state_dict()
        return {name: torch.zeros(each.shape, dtype=each.dtype, device=each.device) for name, each in state.items()}
    if _class_mark(model) not in saved:
        return deepcopy(source.state_dict()) if "dictionary" in saved else None
    copy = deepcopy(source).train("evaluating" not in saved)
    return copy.requires_grad_(False) if "frozen" in saved else copy


def _recreated_series(model: nn.Module, saved: set[str]) -> list[Any]:
    """Like `_recreated`, for a list of copies."""
    count = len({each.partition("/")[0] for each in saved if "/" in each})
    copies = [_recreated(model, {x.replace(f"weights.{at}/", "weights.") for x in saved}) for at in range(count)]
    return copies if all(copies) else []


def _class_mark(module: nn.Module) -> str:
    return f"class {type(inner(module)).__name__}"


def _names(value: Any) -> set[str]:
    held = value.state_dict() if isinstance(value, nn.Module) else _held(value)
    return {str(key).removeprefix("module.") for key in held}


def _tensors(value: Any) -> list[torch.Tensor]:
    return [*value.parameters()] if issubclass(type(value), nn.Module) else [*_held(value).values()]


def _shapes(value: Any) -> dict[Any, torch.Size]:
    return {key: each.shape for key, each in _held(value).items()}


def _address(tensor: torch.Tensor) -> int:
    """Empty shards and sparse tensors have no address."""
    return (tensor.layout == torch.strided and local(tensor.detach()).data_ptr()) or id(tensor)
