"""The search for objects that the training script holds in its variables, but has not passed to firefly.scale."""

import inspect
import random
import re
import sys
import sysconfig
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from operator import methodcaller
from types import FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, cast

import numpy
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from .ddp import inner

__all__ = [
    "GENERATORS",
    "GLOBAL_GENERATORS",
    "Path",
    "add_script_package",
    "assign",
    "attributes",
    "callers",
    "entered",
    "find_objects",
    "find_paths",
    "is_script",
    "is_script_object",
    "items_of",
    "locals_of",
    "name_of",
    "restored",
    "script_modules",
    "unique",
    "value_at",
]

# The search follows this many attributes or items from a variable, and skips larger containers, which hold data.
_MAX_DEPTH, _MAX_ITEMS = 3, 1000
_INSTALLED = re.compile(f"^{re.escape(sysconfig.get_path('stdlib'))}|/(site|dist)-packages/")
# These are libraries even if they run from a checkout.
_LIBRARIES = ("firefly", "torch", "transformers")
_script_packages: set[str] = set()
# The functions that get and set the state of each kind of generator.
GENERATORS: dict[type, tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]] = {
    random.Random: (random.Random.getstate, random.Random.setstate),
    numpy.random.RandomState: (methodcaller("get_state", legacy=False), numpy.random.RandomState.set_state),
    numpy.random.Generator: (
        lambda each: each.bit_generator.state,
        lambda each, state: setattr(each.bit_generator, "state", state),
    ),
    torch.Generator: (lambda each: each.get_state().numpy(), lambda each, state: each.set_state(torch.tensor(state))),
}
GLOBAL_GENERATORS = [cast(Any, each).__self__ for each in (random.getstate, numpy.random.get_state)]

Path = tuple[Any, ...]
"""A variable's name, and the attributes or items that lead from it to an object."""


def restored(generators: Iterable[Any]) -> ExitStack:
    """Returns a context after which the generators have their current states again."""
    undo = ExitStack()
    for each in generators:
        get_state, set_state = GENERATORS[type(each)]
        undo.callback(set_state, each, get_state(each))
    return undo


def find_objects(wanted: Callable[[Any], bool]) -> Iterator[Any]:
    """Yields the objects that the variables of the calling functions lead to, in an order that a restart repeats.

    `wanted` should test `type(value)`, because `isinstance` would run the code of lazy proxies."""
    return (value for _, value in _search(wanted, lambda value: value))


def find_paths(
    wanted: Callable[[Any], bool], skipped: Sequence[Any], kinds: tuple[type, ...] = ()
) -> Iterator[tuple[Path, Any]]:
    """Yields the script's own objects with their paths. It does not look into data, `skipped` or objects of `kinds`."""

    def enter(value: Any) -> Any:
        return None if issubclass(type(value), kinds) or any(value is each for each in skipped) else entered(value)

    return _search(wanted, enter)


def value_at(path: Path, wanted: Callable[[Any], bool]) -> Any:
    """Returns the wanted object that a path leads to now, or None."""
    for scope in _scopes():
        value = scope.get(path[0])
        for key in path[1:]:
            value = items_of(entered(value)).get(key)
        if wanted(value):
            return value
    return None


def unique(name: str, taken: Container[str]) -> str:
    return unique(f"{name}'", taken) if name in taken else name


def name_of(path: Path) -> str:
    """Returns a path as a name for checkpoints, such as `self/rng`."""
    return "/".join(str(key).replace(".", "/") for key in path if type(key) in (str, int))


def _search(wanted: Callable[[Any], bool], enter: Callable[[Any], Any]) -> Iterator[tuple[Path, Any]]:
    """`enter` returns the object whose attributes the search follows in place of the given one."""
    level: list[tuple[Path, Any]] = [((key,), value) for scope in _scopes() for key, value in scope.items()]
    seen = set()
    for _ in range(_MAX_DEPTH + 1):
        values, level = level, []
        for path, value in values:
            if id(value) in seen:
                continue
            seen.add(id(value))
            if wanted(value):
                yield path, value
            else:
                level += [((*path, key), each) for key, each in items_of(enter(value)).items()]


def entered(value: Any) -> Any:
    """Keeps a search out of the data and of the run's own objects, and makes its names the same under every plan."""
    if issubclass(type(value), nn.Module):
        return inner(value)
    is_own = str(type(value).__module__).startswith(("firefly.scale.", "firefly.data"))
    return None if is_own or {Dataset, DataLoader, Sampler} & set(type(value).__mro__) else value


def callers() -> Iterator[FrameType]:
    """Yields the frames of the calling functions outside firefly.scale, nearest first."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_globals.get("__package__") != __package__:
            yield frame


def _scopes() -> Iterator[Mapping[str, Any]]:
    for frame in callers():
        yield from (locals_of(frame), frame.f_globals)
    yield from script_modules().values()


def add_script_package() -> None:
    """Notes that the calling package is the script's, although it may be installed like a library."""
    if package := next(callers()).f_globals.get("__package__"):
        _script_packages.add(f"{package}.")
        is_script.cache_clear()


@cache
def is_script(module: str) -> bool:
    """Returns whether a module is the user's own code."""
    if module == "__main__" or f"{module}.".startswith(tuple(_script_packages)):
        return True
    # A directory without `__init__.py` has no file.
    found = getattr(sys.modules.get(module), "__dict__", {})
    path = found.get("__file__") or next(iter(found.get("__path__") or ()), None)
    return bool(path) and not _INSTALLED.search(str(path)) and module.partition(".")[0] not in _LIBRARIES


def is_script_object(value: Any) -> bool:
    """Returns whether the user's own code defines a function, a class, or the class of an object."""
    if type(value) in (MethodType, partial):
        return is_script_object(value.func if type(value) is partial else value.__func__)
    return is_script(_module_of(value)) or any(is_script(str(each.__module__)) for each in type(value).__mro__)


def _module_of(value: Any) -> str:
    if type(value) is ModuleType:
        return str(value.__name__)
    return str((value if issubclass(type(value), FunctionType | type) else type(value)).__module__)


def script_modules() -> dict[str, dict[str, Any]]:
    """Returns the globals of the user's running modules, and of those from which they have imported anything."""
    # Under a launcher or a profiler, there are two modules named `__main__`, and the script's is the nearer one.
    running = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in [*callers()][::-1]}
    names, found = [*running], dict[str, dict[str, Any]]()
    for name in names:
        if name not in found and is_script(name):
            found[name] = running.get(name) or vars(sys.modules[name])
            names += [each for each in map(_module_of, [*found[name].values()]) if each in sys.modules]
    return found


def locals_of(frame: FrameType) -> Mapping[str, Any]:
    """Before Python 3.13, a function keeps the copy that `f_locals` makes, and with it one step's outputs."""
    kept = frame.f_locals
    found = dict(kept)
    # The script may hold that copy itself, as the result of `locals()`.
    if frame.f_code.co_flags & inspect.CO_OPTIMIZED and type(kept) is dict and sys.getrefcount(kept) <= 3:
        for name in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars):
            kept.pop(name, None)
    return found


def items_of(value: Any) -> dict[Any, Any]:
    """Returns the values that an object holds, wherever Python keeps them, without running its code."""
    kind: Any = type(value)
    items = value if kind in (list, tuple) else attributes(value)
    if len(items) > _MAX_ITEMS:
        return {}
    if issubclass(kind, list | tuple | dict | ModuleType) or not is_script_object(value):
        return items if isinstance(items, dict) else dict(enumerate(items))
    if issubclass(kind, type):
        own = {key: each for key, each in vars(value).items() if not key.startswith("__")}
        return own | {"__base__": value.__base__}
    items = dict(items)
    if kind is FunctionType:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):
                items[name] = cell.cell_contents
        return items | {at: each for at, each in enumerate(value.__defaults__ or ()) if type(each) in (list, dict)}
    for name, slot in _slots(kind).items():
        with suppress(AttributeError):
            items[name] = slot.__get__(value)
    return items | {"__class__": kind}


def assign(owner: Any, key: Any, value: Any) -> None:
    """Replaces one of `items_of(owner)`."""
    kind: Any = type(owner)
    if issubclass(kind, type):
        type.__setattr__(owner, key, value)
    elif kind is FunctionType and key in owner.__code__.co_freevars:
        owner.__closure__[owner.__code__.co_freevars.index(key)].cell_contents = value
    elif issubclass(kind, partial) and key in ("func", "args"):
        parts = {"func": owner.func, "args": owner.args, key: value}
        owner.__setstate__((*parts.values(), owner.keywords, vars(owner)))
    elif key in _slots(kind):
        _slots(kind)[key].__set__(owner, value)
    elif issubclass(kind, nn.Module) and key in owner._buffers:
        owner._buffers[key] = value
    elif kind not in (list, tuple) and (kind is not FunctionType or type(key) is str):
        attributes(owner)[key] = value


@cache
def _slots(kind: type) -> dict[str, MemberDescriptorType]:
    """These are also the parts of a bound method and of a `partial`. Their offsets show addresses in the process."""
    found = {name: each for base in kind.__mro__ for name, each in vars(base).items() if not name.endswith("offset__")}
    return {name: each for name, each in found.items() if type(each) is MemberDescriptorType}


def attributes(value: Any) -> dict[Any, Any]:
    """Returns the attributes of an object or the items of a dictionary, without running its code."""
    if issubclass(type(value), dict):
        return value
    has_attributes = type(value).__dictoffset__ and not issubclass(type(value), type | ModuleType)
    try:
        return object.__getattribute__(value, "__dict__") if has_attributes else {}
    except (AttributeError, TypeError):
        return {}
