"""The script's own values, such as a step counter, the best loss or a short history, in checkpoints."""

import ctypes
import dis
import sys
import sysconfig
import warnings
from argparse import Namespace
from collections import deque
from collections.abc import Iterator
from copy import copy
from functools import cache
from itertools import pairwise
from types import FrameType, SimpleNamespace
from typing import Any, NamedTuple

import numpy
import torch
import torch.distributed as dist
from torch import nn

from firefly._logging import get_logger
from firefly.checkpoint.state import Varying
from firefly.checkpoint.values import decode, encode

from .dataflow import version
from .plan import PlanError
from .tree import sampled_checksum
from .variables import MAX_DEPTH, Path, callers, entered, items_of, locals_of, name_of

__all__ = ["Counters", "Variable", "refill"]

_log = get_logger("firefly.scale")

_SCALARS = (int, float, str, numpy.int32, numpy.int64, numpy.float32, numpy.float64)
# In-memory checkpoints encode the values in each step, so a longer container would slow the training down.
_MAX_ITEMS = 1000
# A longer string may be a temporary path or a credential, which belongs to the process and not into a checkpoint.
_MAX_CHARACTERS = 24
# A larger tensor that appears only during the loop is data, or an activation that the script keeps to look at.
_MAX_NEW_ELEMENTS = 1 << 20
_LIBRARIES = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


class _Start:
    """A variable before the loop. A tensor's version misses changes through `.data`, and a sample misses small ones."""

    def __init__(self, value: Any) -> None:
        self.id, self.is_flag = id(value), type(value) is bool
        self.scalar = value if type(value) in _SCALARS else ...
        self.shape = value.shape if _is_plain(value) else None
        self.began = _encoded(value) if self.shape is None else None
        self._stamp = None if self.shape is None else (id(value), version(value), sampled_checksum([value]))

    def is_worth_saving(self, tensor: torch.Tensor) -> bool:
        if tensor.shape != self.shape:
            return tensor.numel() <= _MAX_NEW_ELEMENTS
        if self._stamp and self._stamp != (id(tensor), version(tensor), sampled_checksum([tensor])):
            self._stamp = None
        return not self._stamp


class Variable(NamedTuple):
    path: Path
    holder: dict[Any, Any]
    frame: FrameType | None
    """The function's frame, for a local variable."""

    @property
    def value(self) -> Any:
        return self.holder.get(self.path[-1])

    def assign(self, value: Any) -> None:
        (self.frame.f_locals if self.frame else self.holder)[self.path[-1]] = value
        if self.frame and sys.version_info < (3, 13):
            # There, `f_locals` is only a copy.
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.frame), 0)


class Counters(Varying):
    """The variables and attributes that exist when a loop starts. Each rank saves those that have changed.

    A value is restored only if it began the same in both runs, which a time or a new setting does not. A Boolean is
    never restored, because it usually belongs to the process, like one that a signal handler or a lazy setup sets."""

    def __init__(self, package: str | None) -> None:
        """`package` is the script's, which may be installed like a library."""
        self._package, self._loaded = package, dict[str, Any]()
        self._starts: dict[Path, _Start] = {}
        # The objects that lead to the variables, each after the one that holds it, and the dictionaries among them.
        self._owners: dict[Path, None] = {}
        self._dictionaries: set[Path] = set()

    def find(self, is_first: bool) -> None:
        """Adds the variables at the start of a loop. After a directory's first loop, a large tensor is a leftover."""
        self._variables()
        level: list[tuple[Path, Any]] = [((name,), scope) for name, (scope, _) in self._scopes().items()]
        seen = set()
        for _ in range(MAX_DEPTH + 1):
            holders, level = level, []
            for path, holder in holders:
                items, is_dictionary = self._items(holder), len(path) > 1 and issubclass(type(holder), dict)
                if is_dictionary:
                    self._dictionaries.add(path)
                if is_dictionary or (items and len(path) > 1):
                    self._owners[path] = None
                for key, value in items.items():
                    if type(key) not in (str, int) or (len(path) == 1 and str(key).startswith("_")):
                        continue
                    if _is_plain(value):
                        # `Averages` saves the dictionaries of tensors.
                        is_state = value.numel() == 1 or (is_first and not is_dictionary)
                    else:
                        is_state = not issubclass(type(value), dict) and _is_small(value)
                    if is_state and (*path, key) not in self._starts:
                        self._starts[(*path, key)] = _Start(value)
                    elif not is_state and id(value) not in seen:
                        seen.add(id(value))
                        level.append(((*path, key), value))

    def declared(self) -> Iterator[Variable]:
        """Yields the variables that began as None."""
        return (each for each in self._variables() if self._starts[each.path].id == id(None))

    def entries(self) -> dict[str, Any]:
        if self._loaded:
            # The loop of a finished epoch writes an in-memory checkpoint to disk before the variables are restored.
            return self._keyed(self._loaded)
        changes: dict[str, Any] = {}
        found = {"changes": [changes]}
        for variable in self._variables():
            if (value := variable.value) is (start := self._starts[variable.path]).scalar:
                continue
            name = name_of(variable.path)
            change = {"path": variable.path, "began": start.began, "in place": start.id == id(value)}
            if _is_plain(value):
                is_added = variable.path[:-1] in self._dictionaries and value.numel() > 1
                if not is_added and start.is_worth_saving(value):
                    changes[name], found[name] = change | {"cpu": value.is_cpu}, value
            elif not _is_small(value):
                changes |= {} if start.began is None else {name: change}
            elif (now := _encoded(value)) != start.began:
                changes[name] = change if start.is_flag or type(value) is bool else change | {"value": now}
        return self._keyed(found)

    @staticmethod
    def _keyed(entries: dict[str, Any]) -> dict[str, Any]:
        """A load needs a tensor's layout before it has read any value."""
        layouts = {name: [x.dtype, *x.shape] if _is_plain(x) else [] for name, x in entries.items()}
        return {
            f"{name}.{dist.get_rank()}.{' '.join(map(str, layouts[name])).removeprefix('torch.')}": each
            for name, each in entries.items()
        }

    def targets(self, saved: set[str]) -> dict[str, Any]:
        # A rank that the saved run did not have continues with the values of rank 0.
        mine, targets = dist.get_rank() if f"changes.{dist.get_rank()}." in saved else 0, dict[str, Any]()
        for key in sorted(saved):
            _, rank, layout = key.split(".")
            if int(rank) == mine:
                dtype, *shape = layout.split(" ")
                targets[key] = torch.empty([*map(int, shape)], dtype=getattr(torch, dtype)) if dtype else None
        return targets

    def install(self, entries: dict[str, Any]) -> None:
        self._loaded = {key.partition(".")[0]: each for key, each in entries.items()}

    def restore(self, device: torch.device, named: list[Any]) -> None:
        """Sets the variables to the loaded values. Only the loop that saved them may, because one may be its epoch.

        named  the objects in `also=`, which the checkpoint has in any case"""
        loaded, self._loaded = self._loaded, {}
        if not loaded:
            return
        (changes,), counting = loaded["changes"], set(_loop_variables())
        added = (each["path"] for each in changes.values() if each["path"][:-1] in self._dictionaries)
        self._starts = dict.fromkeys(added, _Start(None)) | self._starts
        restored, lost = [], []
        for variable in self._variables():
            start, old, name = self._starts[variable.path], variable.value, name_of(variable.path)
            label, change = ".".join(map(str, variable.path[1:])), changes.get(name)
            if change is None:
                # The code between the loops of finished epochs has run again, and may have counted.
                if start.began is None or start.is_flag or variable.path in counting:
                    continue
                change = {"began": start.began, "in place": start.id == id(old), "value": start.began}
            if "value" in change and _is_small(old) and _encoded(old) == change["value"]:
                continue
            if change["began"] != start.began:
                continue
            if name not in loaded and "value" not in change:
                lost += [] if isinstance(old, list | set) and any(old is each for each in named) else [label]
                continue
            value = loaded[name].to("cpu" if change["cpu"] else device) if name in loaded else decode(change["value"])
            if variable.path in counting:
                raise PlanError(
                    f"cannot resume the run: `{label}` had reached {value}, but its `for` loop has started again. Loop "
                    f"over run.batches itself, or use a `while` loop with `{label} += 1`, which a resume continues"
                )
            # The script may have other names for a container or a tensor.
            variable.assign(refill(old, value, change["in place"]))
            restored.append(f"{label}={value:.6g}" if type(value) in (int, float) else label)
        if restored and dist.get_rank() == 0:
            _log.info("restored the script's variables %s", ", ".join(dict.fromkeys(restored)))
        if lost and dist.get_rank() == 0:
            warnings.warn(
                f"the resumed script starts again with {', '.join(dict.fromkeys(lost))}, which had changed before the "
                "checkpoint. A resume skips Booleans, long strings, and containers that are long or hold tensors. "
                "If the training depends on one, compute it from run.steps, or pass the container in `also=`",
                stacklevel=5,
            )

    def _scopes(self) -> dict[str, tuple[Any, FrameType | None]]:
        """Returns the variables of the script's running functions and of their modules, by name."""
        scopes: dict[str, tuple[Any, FrameType | None]] = {}
        for frame in callers():
            if _is_script(module := frame.f_globals.get("__name__", ""), self._package):
                scopes.setdefault(module, (frame.f_globals, None))
                if frame.f_code.co_name != "<module>":
                    scopes.setdefault(_scope_name(frame), (locals_of(frame), frame))
        return scopes

    def _variables(self) -> list[Variable]:
        """Returns the variables that exist now, including the keys that the script has added to its dictionaries."""
        scopes = self._scopes()
        owners: dict[Path, Any] = {(name,): scope for name, (scope, _) in scopes.items()}
        items = cache(lambda path: self._items(owners.get(path)))
        for path in self._owners:
            owners[path] = items(path[:-1]).get(path[-1])
        for path in self._dictionaries:
            for key, value in items_of(owners[path]).items():
                if type(key) in (str, int) and (*path, key) not in self._starts and (*path, key) not in self._owners:
                    self._starts |= {(*path, key): _Start(None)} if _is_plain(value) or _is_small(value) else {}
        holders = {path: each if len(path) == 1 else items_of(entered(each)) for path, each in owners.items()}
        return [
            Variable(path, holder, scopes[path[0]][1] if len(path) == 2 else None)
            for path in self._starts
            if path[-1] in (holder := holders.get(path[:-1], {}))
            or (path[:-1] in self._dictionaries and holder is owners[path[:-1]])
        ]

    def _items(self, value: Any) -> dict[Any, Any]:
        """Returns the part of an object that belongs to the script."""
        kind = type(value := entered(value))
        if kind in (list, tuple):
            return {at: each for at, each in items_of(value).items() if _is_script_class(type(each), self._package)}
        is_own = issubclass(kind, dict) or kind in (Namespace, SimpleNamespace) or _is_script_class(kind, self._package)
        items = items_of(value) if is_own else {}
        if issubclass(kind, nn.Module):
            # `Switches` saves the mode.
            own = {key: x for key, x in items.items() if key != "training" and (key[0] != "_" or type(x) in _SCALARS)}
            return own | value._modules
        return items


def refill(old: Any, value: Any, in_place: bool = True) -> Any:
    """Returns `value` in the type of the container `old`, or with `in_place` in `old` itself if it fits."""
    if type(old) is type(value) in (torch.Tensor, numpy.ndarray):
        if not in_place or old.shape != value.shape:
            return value
        old[...] = value
    elif isinstance(old, list | deque) and type(value) is list:
        (old := old if in_place else copy(old)).clear()
        old.extend(value)
    elif any(isinstance(old, kind) and type(value) is kind for kind in (dict, set)):
        (old := old if in_place else copy(old)).clear()
        old.update(value)
    else:
        return value
    return old


def _is_plain(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout == torch.strided and not (value.requires_grad or value.is_meta)


def _is_small(value: Any) -> bool:
    """Returns whether a value is a scalar, or a short container of them."""
    pending = [*value] if type(value) is deque else [value]
    for each in pending:
        if type(each) in (list, tuple, set, dict) and len(pending) + len(each) <= _MAX_ITEMS:
            pending += [*each, *each.values()] if type(each) is dict else each
        elif type(each) is numpy.ndarray and each.size <= _MAX_ITEMS and each.dtype.kind in "biuf":
            continue
        elif type(each) is str:
            if len(each) > _MAX_CHARACTERS:
                return False
        elif len(pending) > _MAX_ITEMS or not (each is None or type(each) in (bool, *_SCALARS)):
            return False
    return True


def _encoded(value: Any) -> Any:
    """Unlike the value, its encoding can be compared even if it has arrays or NaN."""
    return encode([*value] if type(value) is deque else value, "")


def _scope_name(frame: FrameType) -> str:
    name = frame.f_code.co_name
    return frame.f_globals.get("__name__", "") if name == "<module>" else f"{name}()"


def _loop_variables() -> Iterator[Path]:
    """Yields the variables of the `for` loops in whose bodies the script is. Their next values cannot be changed."""
    for frame in callers():
        steps = (each for each in dis.get_instructions(frame.f_code) if each.opname != "EXTENDED_ARG")
        for loop, store in pairwise(steps):
            if loop.opname == "FOR_ITER" and loop.offset < frame.f_lasti < loop.argval and "STORE" in store.opname:
                yield _scope_name(frame), store.argval[0] if type(store.argval) is tuple else store.argval


@cache
def _is_script(module: str, package: str | None) -> bool:
    if module == "__main__" or (package and f"{module}.".startswith(f"{package}.")):
        return True
    path = getattr(sys.modules.get(module), "__file__", None)
    return bool(path) and not str(path).startswith(_LIBRARIES) and not module.startswith("firefly.")


def _is_script_class(kind: type, package: str | None) -> bool:
    return any(_is_script(str(each.__module__), package) for each in kind.__mro__)
