"""The script's own numbers and single tensors, such as a step counter or the best loss, in checkpoints."""

import ctypes
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Iterator
from functools import cache
from types import FrameType, SimpleNamespace
from typing import Any

import numpy
import torch
import torch.distributed as dist
from torch import nn

from firefly._logging import get_logger
from firefly.checkpoint.state import Varying

from .averages import sampled_checksum
from .dataflow import version
from .variables import MAX_DEPTH, Path, callers, entered, items_of, locals_of, name_of

__all__ = ["Counters"]

_log = get_logger("firefly.scale")

# A flag is left out. It usually belongs to the process, like one that a signal handler sets.
_NUMBERS = (int, float, numpy.int64, numpy.float32, numpy.float64)
# A larger tensor that appears only during the loop is data, or an activation that the script keeps to look at.
_MAX_NEW_ELEMENTS = 1 << 20
_LIBRARIES = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


class Counters(Varying):
    """The variables and attributes that exist when the first loop starts. Each rank saves those that have changed.

    A number is restored only if it began with the same value in both runs, which a time or a new setting does not."""

    def __init__(self, package: str | None) -> None:
        """`package` is the script's, which may be installed like a library."""
        self._package, self._loaded = package, dict[str, Any]()
        self._first: dict[Path, Any] = {}
        level: list[tuple[Path, Any]] = [((name,), scope) for name, (scope, _) in self._scopes().items()]
        seen = set()
        for _ in range(MAX_DEPTH + 1):
            holders, level = level, []
            for path, holder in holders:
                for key, value in self._items(holder).items():
                    if type(key) is not str or (len(path) == 1 and key.startswith("_")):
                        continue
                    # `Averages` saves the dictionaries of tensors.
                    if _is_plain(value) and (len(path) == 1 or not issubclass(type(holder), dict)):
                        self._first[(*path, key)] = _Stamp(value)
                    elif value is None or type(value) in _NUMBERS:
                        self._first[(*path, key)] = value
                    elif id(value) not in seen:
                        seen.add(id(value))
                        level.append(((*path, key), value))

    def entries(self) -> dict[str, Any]:
        changes, tensors = {}, {}
        for path, holder, _ in self._holders():
            first, value, name = self._first[path], holder[path[-1]], name_of(path)
            stamp, began = (first, None) if isinstance(first, _Stamp) else (None, first)
            if type(value) in _NUMBERS and value != began:
                changes[name] = {"began": began, "value": value}
            elif _is_worth_saving(value, stamp):
                in_place = stamp is not None and stamp.id == id(value)
                changes[name] = {"began": began, "in place": in_place, "cpu": value.is_cpu}
                # A load needs the layout before it has read any value.
                layout = [str(value.dtype).removeprefix("torch."), *map(str, value.shape)]
                tensors[f"{name}.{dist.get_rank()}.{' '.join(layout)}"] = value
        return {f"changes.{dist.get_rank()}.": [changes], **tensors}

    def targets(self, saved: set[str]) -> dict[str, Any]:
        # A rank that the saved run did not have continues with the values of rank 0.
        mine, targets = dist.get_rank() if f"changes.{dist.get_rank()}." in saved else 0, dict[str, Any]()
        for key in saved:
            _, rank, layout = key.split(".")
            if int(rank) == mine:
                dtype, *shape = layout.split(" ")
                targets[key] = torch.empty([*map(int, shape)], dtype=getattr(torch, dtype)) if dtype else None
        return dict(sorted(targets.items()))

    def install(self, entries: dict[str, Any]) -> None:
        self._loaded = {key.partition(".")[0]: each for key, each in entries.items()}

    def restore(self, device: torch.device) -> None:
        """Sets the variables to the loaded values. Only the loop that saved them may, because one may be its epoch."""
        loaded, self._loaded, restored = self._loaded, {}, []
        for path, holder, frame in self._holders() if loaded else ():
            first, old, name = self._first[path], holder[path[-1]], name_of(path)
            began = None if isinstance(first, _Stamp) else first
            # The code between the loops of finished epochs has run again, and may have counted.
            change = loaded["changes"][0].get(name, {"began": began, "value": began if type(old) in _NUMBERS else None})
            value = loaded[name].to("cpu" if change["cpu"] else device) if name in loaded else change["value"]
            if value is None or change["began"] != began or (type(old) is type(value) in _NUMBERS and old == value):
                continue
            if change.get("in place") and _is_plain(old) and old.shape == value.shape:
                # The script may have other names for it.
                value = old.copy_(value)
            restored.append(".".join(path[1:]))
            _assign(holder, frame, path[-1], value)
        if restored and dist.get_rank() == 0:
            _log.info("restored the script's variables %s", ", ".join(dict.fromkeys(restored)))

    def _scopes(self) -> dict[str, tuple[Any, FrameType | None]]:
        """Returns the variables of the script's running functions and of their modules, by name."""
        scopes: dict[str, tuple[Any, FrameType | None]] = {}
        for frame in callers():
            if _is_script(module := frame.f_globals.get("__name__", ""), self._package):
                scopes.setdefault(module, (frame.f_globals, None))
                if frame.f_code.co_name != "<module>":
                    scopes.setdefault(f"{frame.f_code.co_name}()", (locals_of(frame), frame))
        return scopes

    def _holders(self) -> Iterator[tuple[Path, dict[Any, Any], FrameType | None]]:
        """Yields each path that exists now, the dictionary with its last key, and the frame of a local variable."""
        scopes, holders = self._scopes(), dict[Path, dict[Any, Any]]()
        for path in self._first:
            value, frame = scopes.get(path[0], (None, None))
            if path[:-1] not in holders:
                for key in path[1:-1]:
                    value = self._items(value).get(key)
                holders[path[:-1]] = items_of(entered(value))
            if path[-1] in holders[path[:-1]]:
                yield path, holders[path[:-1]], frame if len(path) == 2 else None

    def _items(self, value: Any) -> dict[Any, Any]:
        kind = type(value := entered(value))
        is_own = kind in (dict, Namespace, SimpleNamespace) or any(
            _is_script(str(each.__module__), self._package) for each in kind.__mro__
        )
        items = items_of(value) if is_own else {}
        if issubclass(kind, nn.Module):
            return {
                key: each for key, each in items.items() if key[0] != "_" or type(each) in _NUMBERS
            } | value._modules
        return items


class _Stamp:
    """What shows that a tensor has changed. Its version misses changes through `.data`, and a sample misses few ones."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.id, self.shape = id(tensor), tensor.shape
        self._state: tuple[int, ...] = version(tensor), sampled_checksum([tensor])

    def has_changed(self, tensor: torch.Tensor) -> bool:
        if self._state and (id(tensor), version(tensor), sampled_checksum([tensor])) != (self.id, *self._state):
            self._state = ()
        return not self._state


def _is_plain(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout == torch.strided and not (value.requires_grad or value.is_meta)


def _is_worth_saving(value: Any, stamp: _Stamp | None) -> bool:
    if stamp and _is_plain(value) and value.shape == stamp.shape:
        return stamp.has_changed(value)
    return _is_plain(value) and value.numel() <= _MAX_NEW_ELEMENTS


@cache
def _is_script(module: str, package: str | None) -> bool:
    if module == "__main__" or (package and f"{module}.".startswith(f"{package}.")):
        return True
    path = getattr(sys.modules.get(module), "__file__", None)
    return bool(path) and not str(path).startswith(_LIBRARIES) and not module.startswith("firefly.")


def _assign(holder: dict[Any, Any], frame: FrameType | None, key: str, value: Any) -> None:
    (frame.f_locals if frame else holder)[key] = value
    if frame and sys.version_info < (3, 13):
        # There, `f_locals` is only a copy.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)
