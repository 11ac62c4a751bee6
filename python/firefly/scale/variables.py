"""The search for objects that the training script holds in its variables, but has not passed to firefly.scale."""

import inspect
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

__all__ = ["attributes", "find_objects"]

# The search follows this many attributes or items from a variable, and skips larger containers, which hold data.
_MAX_DEPTH, _MAX_ITEMS = 3, 1000


def find_objects(wanted: Callable[[Any], bool]) -> Iterator[Any]:
    """Yields the objects that the variables of the calling functions lead to, in an order that a restart repeats.

    `wanted` should test `type(value)`, because `isinstance` would run the code of lazy proxies."""
    level: list[Any] = []
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_globals.get("__package__") != __package__:
            level += [*frame.f_locals.values(), *frame.f_globals.values()]
    seen = set()
    for _ in range(_MAX_DEPTH + 1):
        values, level = level, []
        for value in values:
            if id(value) in seen:
                continue
            seen.add(id(value))
            if wanted(value):
                yield value
            elif len(items := value if type(value) in (list, tuple) else attributes(value).values()) <= _MAX_ITEMS:
                level += items


def attributes(value: Any) -> dict[Any, Any]:
    """Returns the attributes of an object or the items of a dictionary, without running its code."""
    if issubclass(type(value), dict):
        return value
    has_attributes = type(value).__dictoffset__ and not issubclass(type(value), type | ModuleType)
    try:
        return object.__getattribute__(value, "__dict__") if has_attributes else {}
    except (AttributeError, TypeError):
        return {}
