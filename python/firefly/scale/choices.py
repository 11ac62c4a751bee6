"""Variables that hold a function or a member of an enum, such as the loss of a phase. Checkpoints keep their names."""

import sys
import zlib
from enum import Enum
from types import BuiltinFunctionType, FunctionType
from typing import Any

from .variables import is_script

__all__ = ["chosen", "describe", "is_choice", "is_definition", "is_description"]

_KEY = "firefly choice"
# A checkpoint must not make the script call any function that happens to be imported.
_LIBRARIES = ("torch.nn.functional", "torch._C._nn")


def is_choice(value: Any) -> bool:
    return issubclass(type(value), Enum | FunctionType | BuiltinFunctionType)


def is_definition(key: Any, value: Any) -> bool:
    """Returns whether a function is held under its own name. Scripts have many of those, and do not replace them."""
    return issubclass(type(value), FunctionType | BuiltinFunctionType) and key == value.__name__


def describe(value: Any) -> dict[str, list[str]]:
    if isinstance(value, Enum):
        return {_KEY: [type(value).__module__, type(value).__name__, str(value.name)]}
    code = value.__code__ if value.__name__ == "<lambda>" else None
    name = f"lambda {zlib.crc32(repr((code.co_code, code.co_names)).encode())}" if code else value.__name__
    return {_KEY: [str(value.__module__), name]}


def is_description(value: Any) -> bool:
    return type(value) is dict and value.keys() == {_KEY}


def chosen(description: dict[str, list[str]], old: Any) -> Any:
    """Returns the described value for a variable that holds `old`, or `old` if no name leads to it."""
    module, name, *member = description[_KEY]
    is_allowed = module in sys.modules and (is_script(module) or module in _LIBRARIES)
    found = vars(sys.modules[module]).get(name) if is_allowed else None
    if member:
        kind = type(old) if type(old).__name__ == name else found
        found = getattr(kind, "__members__", {}).get(member[0])
    return found if is_choice(found) else old
