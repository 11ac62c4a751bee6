"""The search for objects that the training script holds in its variables, but has not passed to firefly.scale."""

import inspect
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

__all__ = ["attributes", "find_named", "find_objects"]

# The search follows this many attributes or items from a variable, and skips larger containers, which hold data.
_MAX_DEPTH, _MAX_ITEMS = 3, 1000


def find_objects(wanted: Callable[[Any], bool]) -> Iterator[Any]:
    """Yields the objects that the variables of the calling functions lead to, in an order that a restart repeats.

    `wanted` should test `type(value)`, because `isinstance` would run the code of lazy proxies."""
    return (value for _, value in find_named(wanted))


def find_named(wanted: Callable[[Any], bool], entered: Callable[[Any], Any] | None = None) -> Iterator[tuple[str, Any]]:
    """Like `find_objects`, but with the way to each object, such as `self/rng`.

    entered  returns the object whose attributes the search follows in place of the given one
    """
    level: list[tuple[tuple[Any, ...], Any]] = []
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_globals.get("__package__") != __package__:
            level += [((key,), value) for key, value in (*frame.f_locals.items(), *frame.f_globals.items())]
    seen = set()
    for _ in range(_MAX_DEPTH + 1):
        values, level = level, []
        for path, value in values:
            if id(value) in seen:
                continue
            seen.add(id(value))
            if wanted(value):
                yield "/".join(str(key).replace(".", "/") for key in path if type(key) in (str, int)), value
                continue
            value = entered(value) if entered else value
            if len(items := value if type(value) in (list, tuple) else attributes(value)) <= _MAX_ITEMS:
                pairs = enumerate(items) if type(items) in (list, tuple) else items.items()
                level += [((*path, key), each) for key, each in pairs]


def attributes(value: Any) -> dict[Any, Any]:
    """Returns the attributes of an object or the items of a dictionary, without running its code."""
    if issubclass(type(value), dict):
        return value
    has_attributes = type(value).__dictoffset__ and not issubclass(type(value), type | ModuleType)
    try:
        return object.__getattribute__(value, "__dict__") if has_attributes else {}
    except (AttributeError, TypeError):
        return {}
