"""The values that the script holds in its functions, modules, objects, classes and closures."""

import ctypes
import dis
import itertools
import sys
from argparse import Namespace
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from copy import copy
from enum import Enum
from types import FrameType, FunctionType, GeneratorType, SimpleNamespace
from typing import Any, NamedTuple

import numpy
import torch
from torch import nn

from firefly.checkpoint.values import encode

from .choices import chosen, describe, is_choice, is_definition, is_description
from .dataflow import version
from .source import source_name
from .tree import sampled_checksum
from .variables import (
    Path,
    assign,
    callers,
    entered,
    is_script,
    is_script_object,
    items_of,
    locals_of,
    name_of,
    script_modules,
)

__all__ = ["Held", "Start", "Variable", "encoded", "is_plain", "is_small", "loop_variables", "refill"]

_SCALARS = (int, float, str, numpy.int32, numpy.int64, numpy.float32, numpy.float64)
# In-memory checkpoints read the values in each step, so more of them would slow the training down.
_MAX_ITEMS, _MAX_OWNERS = 1000, 10_000
# A longer string may be a temporary path or a credential, which belongs to the process and not into a checkpoint.
_MAX_CHARACTERS = 24
# These include the mode, which `Switches` saves.
_MODULE_INTERNALS = {*vars(nn.Module())}


class Start:
    """A variable before the loop. A tensor's version misses changes through `.data`, and a sample misses small ones."""

    def __init__(self, value: Any = None, is_added: bool = False, is_buffer: bool = False) -> None:
        """Notes a variable's first value.

        is_added   whether the script first assigns it during or between its loops
        is_buffer  each layer may have one, and a sample of it would wait for the accelerator in every step
        """
        self.id, self.is_flag, self.is_added = id(value), type(value) is bool, is_added
        self.scalar = value if type(value) in (bool, type(None), *_SCALARS) or isinstance(value, Enum) else ...
        self.shape = value.shape if is_plain(value) else None
        self.began = encoded(value) if self.shape is None else None
        self._is_buffer = is_buffer
        self._stamp = None if self.shape is None else self._stamp_of(value)

    def has_changed(self, tensor: torch.Tensor) -> bool:
        if self._stamp and self._stamp != self._stamp_of(tensor):
            self._stamp = None
        return not self._stamp

    def _stamp_of(self, tensor: torch.Tensor) -> tuple[int, ...]:
        return id(tensor), version(tensor), 0 if self._is_buffer else sampled_checksum([tensor])


class Variable(NamedTuple):
    path: Path
    value: Any
    start: Start
    owner: Any
    """The object that holds it, or the frame of a local variable."""

    def assign(self, value: Any) -> None:
        if value is self.value and is_choice(value):
            return
        if type(self.owner) is not FrameType:
            assign(self.owner, self.path[-1], value)
            return
        self.owner.f_locals[self.path[-1]] = value
        if sys.version_info < (3, 13):
            # There, `f_locals` is only a copy.
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.owner), 0)


class _Owner:
    """The known keys of a scope or an object. It holds no value, so that the script can replace and free them."""

    def __init__(self) -> None:
        self.keys: set[Any] = set()
        self.starts: dict[Any, Start] = {}
        self.owners: dict[Any, _Owner] = {}


class Held:
    """Finds the variables at the start of each loop, and reads them in each step."""

    def __init__(self) -> None:
        self._root, self._modules = _Owner(), dict[str, dict[str, Any]]()
        self._sites: set[tuple[Any, ...]] = set()
        self.models: set[str] = set()
        """The names of the variables and attributes that hold a module."""
        self.iterators: set[str] = set()
        """The names of those that hold an iterator whose position no checkpoint has."""

    def find(self, is_first: bool) -> None:
        """After a directory's first loop, a new large tensor is a leftover."""
        self.variables()
        site = tuple((each.f_code, each.f_lineno) for each in callers())
        is_repeated, self._modules = site in self._sites and not is_first, script_modules()
        self._sites.add(site)
        scopes = self._scopes()
        pending: list[tuple[_Owner, Any, Path]]
        pending = [(self._root.owners.setdefault(name, _Owner()), each, (name,)) for name, each in scopes.items()]
        seen, links = {id(each) for each in scopes.values()}, []
        for node, owner, path in itertools.islice(pending, _MAX_OWNERS):
            items = self._items(owner, is_scope := len(path) == 1)
            node.keys |= items.keys()
            for key, value in items.items():
                if type(key) not in (str, int):
                    continue
                if issubclass(type(value), nn.Module):
                    self.models.add(source_name((*path, key)))
                if _is_other_iterator(value):
                    self.iterators.add(source_name((*path, key)))
                if is_plain(value):
                    # `Averages` saves the dictionaries of tensors.
                    is_state = value.numel() == 1 or (is_first and (is_scope or not isinstance(owner, dict)))
                else:
                    is_state = not issubclass(type(value), dict) and is_small(value) and not is_definition(key, value)
                if is_state and key not in node.starts:
                    is_buffer = issubclass(type(owner), nn.Module) and key in entered(owner)._buffers
                    is_added = is_repeated and _can_add(key, value, is_scope)
                    node.starts[key] = Start(is_added=True) if is_added else Start(value, is_buffer=is_buffer)
                if (not is_state or type(value) is FunctionType) and id(value) not in seen:
                    seen.add(id(value))
                    if _can_grow(value) or self._items(value):
                        links.append((node, key, _can_grow(value)))
                        pending.append((node.owners.setdefault(key, _Owner()), value, (*path, key)))
        for node, key, can_grow in reversed(links):
            if not (can_grow or node.owners[key].starts or node.owners[key].owners):
                del node.owners[key]

    def variables(self) -> list[Variable]:
        """Returns the variables that exist now, including those that the script has added since `find`."""
        found = []
        for path, node, owner, items in self._owners():
            if (new := items.keys() - node.keys) and (len(path) == 1 or _can_grow(owner)):
                node.keys |= new
                added = [key for key in items if key in new and _can_add(key, items[key], len(path) == 1)]
                # Attributes that an object gains together, as in a lazy setup, are useless without each other.
                if len(added) == len(new) or new == node.keys or len(path) == 1 or isinstance(owner, dict):
                    node.starts |= {key: Start(is_added=True) for key in added if key not in node.starts}
                for key in items if len(path) > 1 and isinstance(owner, dict) else ():
                    if key in new and key not in added and type(key) in (str, int) and _can_grow(items[key]):
                        node.owners.setdefault(key, _Owner())
            found += [
                Variable((*path, key), items.get(key), start, owner)
                for key, start in node.starts.items()
                if key in items or start.is_added
            ]
        return found

    def expect(self, paths: list[Path]) -> list[Path]:
        """Adds the variables that the saved run had created. Returns those of objects that a dictionary still lacks."""
        missing, owners = [], self._by_path()
        for path in paths:
            if path[:-1] not in owners and len(path) > 3 and path[:-2] in owners:
                node, holder = owners[path[:-2]]
                if isinstance(holder, defaultdict) and holder.default_factory and _can_grow(holder[path[-2]]):
                    owners[path[:-1]] = node.owners.setdefault(path[-2], _Owner()), holder[path[-2]]
                elif isinstance(holder, dict):
                    missing.append(path)
            if path[:-1] in owners:
                owners[path[:-1]][0].starts.setdefault(path[-1], Start(is_added=True))
        return missing

    def expect_names(self, names: Iterable[str]) -> None:
        """Like `expect`, for the results of `name_of`."""
        owners = {name_of(path): path for path in self._by_path()}
        parts = (name.rpartition("/") for name in names)
        self.expect([(*owners[owner], key) for owner, _, key in parts if owner in owners])

    def _by_path(self) -> dict[Path, tuple[_Owner, Any]]:
        return {path: (node, owner) for path, node, owner, _ in self._owners()}

    def _owners(self) -> Iterator[tuple[Path, _Owner, Any, dict[Any, Any]]]:
        scopes = self._scopes()
        pending: list[tuple[Path, _Owner, Any]]
        pending = [((name,), node, scopes[name]) for name, node in self._root.owners.items() if name in scopes]
        for path, node, owner in pending:
            items = self._items(owner, len(path) == 1)
            yield path, node, entered(owner), items
            pending += [((*path, key), each, items[key]) for key, each in node.owners.items() if key in items]

    def _scopes(self) -> dict[str, Any]:
        """Returns the frames of the script's running functions and the globals of its modules, by name."""
        frames = (each for each in callers() if is_script(str(each.f_globals.get("__name__"))))
        return {
            _scope_name(each): each for each in [*frames][::-1] if each.f_code.co_name != "<module>"
        } | self._modules

    def _items(self, value: Any, is_scope: bool = False) -> dict[Any, Any]:
        """Returns the part of an object that belongs to the script."""
        if is_scope:
            is_frame = type(value) is FrameType
            hidden = "_" if is_frame or value.get("__name__") == "__main__" else "__"
            return {
                key: x for key, x in (locals_of(value) if is_frame else value).items() if not key.startswith(hidden)
            }
        kind = type(value := entered(value))
        if kind in (list, tuple):
            return {at: each for at, each in items_of(value).items() if is_script_object(each)}
        items = items_of(value) if _can_grow(value) or is_script_object(value) else {}
        if issubclass(kind, nn.Module):
            buffers = {key: value._buffers.get(key) for key in value._non_persistent_buffers_set} if items else {}
            return {key: each for key, each in items.items() if key not in _MODULE_INTERNALS} | buffers | value._modules
        return items


def _can_grow(value: Any) -> bool:
    """Returns whether the script may add items or attributes to an object."""
    kind = type(entered(value))
    if issubclass(kind, dict) or kind in (Namespace, SimpleNamespace):
        return True
    return kind is not FunctionType and any(is_script(str(each.__module__)) for each in kind.__mro__)


def _is_other_iterator(value: Any) -> bool:
    """A running generator leads to `Run.batches`, and the script's own classes keep their position in attributes."""
    if type(value) is GeneratorType:
        return not value.gi_running
    is_known = type(value) is itertools.count or entered(value) is None or is_script_object(value)
    return hasattr(type(value), "__next__") and not is_known


def _can_add(key: Any, value: Any, is_scope: bool) -> bool:
    if type(key) not in (str, int) or (is_scope and type(value) is str) or is_definition(key, value):
        return False
    # `Averages` saves these if they are copies of a model.
    held = value.values() if type(value) in (dict, OrderedDict) else ()
    if issubclass(type(value), nn.Module) or any(issubclass(type(each), torch.Tensor) for each in held):
        return True
    return value.numel() == 1 if is_plain(value) else is_small(value)


def refill(old: Any, value: Any, in_place: bool = True) -> Any:
    """Returns `value` in the type of the container `old`, or with `in_place` in `old` itself if it fits."""
    if is_description(value):
        return chosen(value, old)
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
    elif type(old) is itertools.count:
        now, step = [*encoded(old), 1][:2]
        deque(itertools.islice(old, max(0, round((value[0] - now) / (step or 1)))), maxlen=0)
    else:
        return value
    return old


def is_plain(value: Any) -> bool:
    """Returns whether a value is a tensor that no optimizer trains. That includes a loss, but no other activation."""
    if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_meta:
        return False
    return not value.requires_grad or (not value.is_leaf and value.numel() == 1)


def is_small(value: Any) -> bool:
    """Returns whether a value is a choice, a scalar, or a short container of scalars."""
    if is_choice(value):
        return True
    pending = encoded(value) if type(value) is itertools.count else [*value] if type(value) is deque else [value]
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


def encoded(value: Any) -> Any:
    """Unlike the value, its encoding can be compared even if it has arrays or NaN."""
    if type(value) is itertools.count:
        # Only its text shows its next value and its step.
        return [float(each) for each in repr(value).removeprefix("count(").removesuffix(")").split(",")]
    return describe(value) if is_choice(value) else encode([*value] if type(value) is deque else value, "")


def _scope_name(frame: FrameType) -> str:
    name = frame.f_code.co_name
    return frame.f_globals.get("__name__", "") if name == "<module>" else f"{name}()"


def loop_variables() -> Iterator[Path]:
    """Yields the variables of the `for` loops in whose bodies the script is. Their next values cannot be changed."""
    for frame in callers():
        steps = (each for each in dis.get_instructions(frame.f_code) if each.opname != "EXTENDED_ARG")
        for loop, store in itertools.pairwise(steps):
            if loop.opname == "FOR_ITER" and loop.offset < frame.f_lasti < loop.argval and "STORE" in store.opname:
                yield _scope_name(frame), store.argval[0] if type(store.argval) is tuple else store.argval
