"""Lossless JSON encoding of small Python values. Decoding executes no code."""

import base64
import io
import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

__all__ = ["decode", "encode"]

_MARK = "$"
"""The prefix of the single key of a dict that encodes a type which JSON lacks."""


def encode(value: Any, where: str) -> Any:
    """Returns `value` in JSON's types. `where` names it in the TypeError for an unsupported type."""
    kind = type(value)
    if value is None or kind in (bool, int, str):
        return value
    if kind is float:
        return value if math.isfinite(value) else {"$float": repr(value)}
    if kind is list:
        return [encode(each, f"{where}[{at}]") for at, each in enumerate(value)]
    if isinstance(value, Mapping):
        if all(type(key) is str and not key.startswith(_MARK) for key in value):
            return {key: encode(each, f"{where}.{key}") for key, each in value.items()}
        return {"$dict": [[encode(key, where), encode(each, f"{where}.{key}")] for key, each in value.items()]}
    if isinstance(value, tuple):
        return {"$tuple": [encode(each, f"{where}[{at}]") for at, each in enumerate(value)]}
    if kind in (set, frozenset):
        # A set's order differs between processes, which compare their encodings.
        return {"$set": sorted((encode(each, where) for each in value), key=repr)}
    if kind in (bytes, bytearray):
        return {"$bytes": _text(value)}
    if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufc":
        return {"$array": [value.dtype.str, list(value.shape), _text(value.tobytes())]}
    if kind is torch.dtype:
        return {"$dtype": str(value).removeprefix("torch.")}
    raise TypeError(
        f"cannot save {where}, which has type {kind.__name__}: a checkpoint holds tensors, numbers, strings, bytes, "
        "lists, dicts, and objects with `state_dict` and `load_state_dict`"
    )


def decode(value: Any) -> Any:
    """The inverse of `encode`. Raises ValueError for other input."""
    if isinstance(value, list):
        return [decode(each) for each in value]
    if not isinstance(value, dict):
        return value
    if len(value) != 1 or not next(iter(value)).startswith(_MARK):
        return {key: decode(each) for key, each in value.items()}
    ((kind, content),) = value.items()
    try:
        return _DECODERS[kind](content)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ValueError(f"invalid value in a checkpoint: {str(value)[:100]}") from error


def _text(content: bytes | bytearray) -> str:
    return base64.b64encode(content).decode()


def _array(content: Any) -> Any:
    dtype, shape, data = content
    flat = np.frombuffer(base64.b64decode(data, validate=True), _numbers(dtype))
    return flat.reshape(shape).copy() if shape else flat.reshape(())[()]


def _numbers(name: str) -> np.dtype:
    dtype = np.dtype(name)
    if dtype.kind not in "biufc":
        raise ValueError(name)
    return dtype


def _dtype(name: str) -> torch.dtype:
    dtype = getattr(torch, name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(name)  # noqa: TRY004 - `decode` raises only ValueError
    return dtype


_DECODERS = {
    "$float": float,
    "$dict": lambda pairs: {decode(key): decode(each) for key, each in pairs},
    "$tuple": lambda content: tuple(decode(each) for each in content),
    "$set": lambda content: {decode(each) for each in content},
    "$bytes": lambda content: base64.b64decode(content, validate=True),
    "$array": _array,
    "$dtype": _dtype,
    # The encoding of torch.distributed.checkpoint. Only plain types are loaded.
    "$pickle": lambda content: torch.load(io.BytesIO(base64.b64decode(content)), weights_only=True),
}
