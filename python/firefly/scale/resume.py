"""The state that a resumed run needs although the script does not name it in `also=`."""

import gc
import random
import warnings
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from firefly._logging import get_logger
from firefly.checkpoint.state import Varying
from firefly.checkpoint.values import encode

from .ddp import inner
from .gradients import Gradients
from .loop import Cursor
from .plan import PlanError
from .variables import GENERATORS, attributes, find_objects, find_paths, name_of, unique

__all__ = ["FoundState", "Generators", "LoopCount", "PendingGradients", "RateHistory", "Switches"]

_log = get_logger("firefly.scale")

_SAVED = (torch.amp.GradScaler, AveragedModel)


class FoundState(Varying):
    """The script's schedulers, gradient scalers and averaged models, and the generators of numpy and `random`.

    A setting of a scheduler or an optimizer that the restarted script has changed takes the place of the saved one."""

    def __init__(self) -> None:
        # The settings when each object was first seen, and those that a resume has already reported.
        self._first: dict[str, Any] = {}
        self._reported: set[str] = set()

    def find(self, optimizers: Mapping[Optimizer, dict[nn.Parameter, str]], also: Mapping[str, Any]) -> None:
        """Looks through the script's variables at the start of a loop. Each optimizer comes with its parameters' names."""
        found = list(find_objects(lambda each: issubclass(type(each), _SAVED) or _drives(each, optimizers)))
        # torch marks an optimizer that has had a scheduler. Scanning all objects is slow, and so the last resort.
        for optimizer in optimizers:
            if hasattr(optimizer.step, "_wrapped_by_lr_sched") and not any(
                _drives(each, [optimizer]) for each in found
            ):
                schedulers = (each for each in gc.get_objects() if issubclass(type(each), LRScheduler))
                found += [each for each in schedulers if _drives(each, [optimizer])]
        numbers = Counter[str]()
        self._objects: dict[str, Any] = {}
        self._unnamed: set[str] = set()
        for each in found:
            numbers[kind := type(each).__name__] += 1
            if not any(each is other for other in also.values()):
                self._unnamed.add(f"{kind}{numbers[kind]}")
            elif isinstance(each, nn.Module):
                continue
            # Small objects are saved even if `also` has them, because the resumed script may no longer name them.
            self._objects[f"{kind}{numbers[kind]}"] = each
        self._optimizers, self._own = optimizers, f"rank{dist.get_rank()}"
        self._first = {name: _state_of(each) for name, each in self._configured().items()} | self._first
        self.has_scheduler = not all(isinstance(each, _SAVED) for each in found)

    def entries(self) -> dict[str, Any]:
        states = {
            name: each if isinstance(each, nn.Module) else _state_of(each) for name, each in self._objects.items()
        }
        # An array is encoded much faster than a tuple of 625 integers.
        version, words, gaussian = random.getstate()
        generators = numpy.random.get_state(), version, numpy.array(words, "uint32"), gaussian
        return {**states, self._own: [self._first, *generators]}

    def targets(self, saved: set[str]) -> dict[str, Any]:
        names = {name.partition(".")[0] for name in saved}
        if missing := sorted(self._unnamed - names):
            warnings.warn(f"the checkpoint has no state of {', '.join(missing)}, which starts again", stacklevel=2)
        targets = {name: each if isinstance(each, nn.Module) else None for name, each in self._objects.items()}
        # A rank that the saved run did not have continues with the generators of rank 0.
        targets[self._own if self._own in names else "rank0"] = None
        return {name: each for name, each in targets.items() if name in names}

    def install(self, entries: dict[str, Any]) -> None:
        first: dict[str, Any] = {}
        for name, state in entries.items():
            if (owner := self._objects.get(name)) is None:
                first, generator, version, words, gaussian = state
                numpy.random.set_state(generator)
                random.setstate((version, tuple(words.tolist()), gaussian))
            elif not isinstance(owner, nn.Module):
                _load(owner, state)
        for name, owner in self._configured().items():
            if name in first and (new := _changed(first[name], self._first[name], _state_of(owner))):
                _load(owner, new)
                shown = ", ".join(f"{key}={each}" for key, each in new.items() if not key.startswith("_"))
                if shown and shown not in self._reported and dist.get_rank() == 0:
                    _log.info("the script has changed its settings since the checkpoint; continuing with %s", shown)
                self._reported.add(shown)

    def _configured(self) -> dict[str, Any]:
        """Returns the objects with settings. A pipeline stage may have other parameter groups under another plan."""
        return {name: each for name, each in self._objects.items() if not isinstance(each, nn.Module)} | {
            f"{number}:{names.get(group['params'][0])}": group
            for number, (optimizer, names) in enumerate(self._optimizers.items())
            for group in optimizer.param_groups
            if group["params"]
        }


class Generators(Varying):
    """The script's own random generators. Each rank saves them with a checksum of the state that they began with."""

    def __init__(self) -> None:
        self._known: dict[Any, tuple[str, int]] = {}

    def find(self, loading: Sequence[Any]) -> None:
        """Looks through the script's variables at the start of a loop, but not into the objects in `loading`."""
        known, self._known = self._known, {}
        for path, each in find_paths(lambda value: type(value) in GENERATORS, loading):
            name = unique(f"{name_of(path)}:{type(each).__name__}", [name for name, _ in self._known.values()])
            first = zlib.crc32(repr(encode(GENERATORS[type(each)][0](each), name)).encode())
            self._known[each] = known.get(each, (name, first))

    def entries(self) -> dict[str, Any]:
        return {
            f"{name}.{dist.get_rank()}": [first, GENERATORS[type(each)][0](each)]
            for each, (name, first) in self._known.items()
        }

    def targets(self, saved: set[str]) -> dict[str, Any]:
        return dict.fromkeys(sorted(saved))

    def install(self, entries: dict[str, Any]) -> None:
        names = {name for name, _ in self._known.values()}
        renamed = [entry for key, entry in entries.items() if key.partition(".")[0] not in names]
        for each, (name, first) in self._known.items():
            own = [entries[key]] if (key := f"{name}.{dist.get_rank()}") in entries else []
            saved = own + [entry for key, entry in entries.items() if key.partition(".")[0] == name] or renamed
            # A generator continues one that was seeded alike. That of a new rank with its own seed stays as it is.
            if chosen := [entry for entry in saved if entry[0] == first] or own:
                GENERATORS[type(each)][1](each, chosen[0][1])


class RateHistory(Varying):
    """An optimizer's pre-step hook that notices a learning rate which a resumed script computes from the start."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._rates: dict[str, float] = {}
        self._resumed = False
        self.enforced = True
        optimizer.register_step_pre_hook(self._before_step)

    def entries(self) -> dict[str, Any]:
        return dict(self._rates)

    def targets(self, saved: set[str]) -> dict[str, Any]:
        return dict.fromkeys(saved)

    def install(self, entries: dict[str, Any]) -> None:
        self._rates, self._resumed = entries, True

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        rate = float(optimizer.param_groups[0].get("lr") or 0)
        first, last = self._rates.get("first", rate), self._rates.get("last", rate)
        if rate == first != last:
            if self._resumed and self.enforced:
                raise PlanError(
                    f"cannot resume the run: its learning rate was {last:g}, but the script has set that of the first "
                    f"step, {rate:g}. No step was taken. Compute the rate from run.steps, or save your own counter with "
                    "`also=` in run.batches. If a second cycle begins at this step, pass `also={}`"
                )
            # The schedule is cyclic, so a return to its first rate shows nothing.
            first = -1.0
        self._rates, self._resumed = {"first": first, "last": rate}, False


class PendingGradients(Varying):
    """The gradients and the experts' loads that one model has accumulated for its next optimizer step."""

    def __init__(self, names: dict[nn.Parameter, str], gradients: Gradients) -> None:
        self._params, self._gradients = {name: param for param, name in names.items()}, gradients

    def entries(self) -> dict[str, Any]:
        if not self._gradients.accumulating:
            return {}
        grads = {name: param.grad for name, param in self._params.items() if param.grad is not None}
        return grads | self._gradients.loads()

    def targets(self, saved: set[str]) -> dict[str, Any]:
        tensors = self._params | self._gradients.loads()
        return {name: torch.empty_like(tensor) for name, tensor in tensors.items() if name in saved}

    def install(self, entries: dict[str, Any]) -> None:
        self._gradients.stepped = False
        for name, param in self._params.items():
            param.grad = entries.get(name)
        for name, load in self._gradients.loads().items():
            load[:] = entries.get(name, 0)


class LoopCount(Varying):
    """The progress of the current loop."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def entries(self) -> dict[str, Any]:
        return dict(self._cursor.loop)

    def targets(self, saved: set[str]) -> dict[str, Any]:
        return dict.fromkeys(saved)

    def install(self, entries: dict[str, Any]) -> None:
        self._cursor.loop |= entries


class Switches(Varying):
    """The parameters that the script has frozen or unfrozen since its first loop, and the modules with another mode."""

    def __init__(self, parts: Sequence[nn.Module]) -> None:
        found: list[tuple[str, Any, str]] = []
        for part in map(inner, parts):
            found += [(name, each, "requires_grad") for name, each in part.named_parameters()]
            found += [(name, each, "training") for name, each in part.named_modules()]
        self._first = [(f"{name}.{key}".lstrip("."), each, key, getattr(each, key)) for name, each, key in found]

    def entries(self) -> dict[str, Any]:
        return {name: not first for name, each, key, first in self._first if getattr(each, key) != first}

    def targets(self, saved: set[str]) -> dict[str, Any]:
        return dict.fromkeys(sorted(saved))

    def install(self, entries: dict[str, Any]) -> None:
        for name, each, key, _ in self._first:
            if name in entries:
                setattr(each, key, entries[name])


def _changed(before: dict[str, Any], now: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """Returns the `saved` items that need another value, because they begin as `now` and no longer as `before`."""
    changed = {}
    for key in (key for key in saved if key in before and key in now and repr(before[key]) != repr(now[key])):
        if repr(saved[key]) == repr(before[key]):
            changed[key] = now[key]
        elif key == "lr" and before[key]:
            # Many schedulers compute the next rate from the current one.
            changed[key] = saved[key] * now[key] / before[key]
        elif key == "_schedulers":
            changed[key] = [each[2] | _changed(*each) for each in zip(before[key], now[key], saved[key], strict=False)]
    return changed


def _drives(value: Any, optimizers: Iterable[Optimizer]) -> bool:
    """Returns whether `value` is a scheduler of one of the optimizers. It need not be one of torch's."""
    if issubclass(type(value), dict) or not any("step" in vars(base) for base in type(value).__mro__):
        return False
    held = attributes(value).values()
    is_trainer = not issubclass(type(value), LRScheduler) and any(issubclass(type(each), nn.Module) for each in held)
    return not is_trainer and any(each is optimizer for each in held for optimizer in optimizers)


def _state_of(owner: Any) -> Any:
    state = owner.state_dict() if hasattr(owner, "load_state_dict") else attributes(owner)
    return _storable({key: each for key, each in state.items() if key not in ("params", "param_names")})


def _load(owner: Any, state: dict[str, Any]) -> None:
    if not hasattr(owner, "load_state_dict"):
        attributes(owner).update(_merged(attributes(owner), state))
    elif state:
        owner.load_state_dict(_merged(owner.state_dict(), state))


def _storable(state: Any) -> Any:
    """Replaces what a checkpoint cannot hold, such as functions, with None. The restarted script creates it again."""
    if isinstance(state, dict):
        return {key: _storable(each) for key, each in state.items()}
    if isinstance(state, list):
        return [_storable(each) for each in state]
    if isinstance(state, torch.Tensor) and state.numel() == 1:
        return state.item()
    try:
        encode(state, "")
    except TypeError:
        return None
    return state


def _merged(current: Any, saved: Any) -> Any:
    """The inverse of `_storable`, which takes the missing parts and the types of containers from `current`."""
    if isinstance(current, dict) and isinstance(saved, dict):
        merged = current.copy()
        for key, each in saved.items():
            merged[key] = _merged(current.get(key), each)
        return merged
    if isinstance(current, list) and isinstance(saved, list) and len(current) == len(saved):
        return list(map(_merged, current, saved))
    if isinstance(current, torch.Tensor) and saved is not None:
        return torch.full_like(current, saved)
    return current if saved is None else saved
