"""The library in Rust that this package was built with (python/native): what works without Python's lock."""

import ctypes
import os
from collections.abc import Callable, Sequence
from ctypes import Structure, c_size_t, c_void_p
from pathlib import Path

import numpy as np

__all__ = ["TEXT_BYTES", "Text", "call", "functions", "table", "threads"]

LIBRARY = "libffcheckpoint.so"
TEXT_BYTES = 4096


class Text(Structure):
    """Where the library puts a text for people."""

    _fields_ = (("at", c_void_p), ("bytes", c_size_t))


def functions(*signatures: tuple[str, object, tuple[object, ...]]) -> ctypes.CDLL:
    """The library, with these functions declared: name, result and arguments."""
    # As with libffreduce.so: the one that was built with the package.
    path = Path(__file__).resolve().parent / LIBRARY
    if not path.exists():
        raise ImportError(
            f"firefly was installed without {LIBRARY}; build it with `cargo build --release -p firefly-checkpoint`"
            " and reinstall the package"
        )
    library = ctypes.CDLL(str(path))
    for name, result, arguments in signatures:
        function = getattr(library, name)
        function.restype, function.argtypes = result, arguments
    return library


def call(refusal: type[Exception], function: Callable[..., int], *arguments: object) -> None:
    """Raises what went wrong: what the system said as an OSError, all else as a `refusal`."""
    buffer = ctypes.create_string_buffer(TEXT_BYTES)
    code = function(*arguments, Text(ctypes.addressof(buffer), TEXT_BYTES))
    if code == 0:
        return
    text = buffer.value.decode(errors="replace")
    raise refusal(text) if code < 0 else OSError(code, text)


def table(rows: Sequence[tuple[int, ...]], width: int) -> np.ndarray:
    return np.array(rows, np.uint64).reshape(len(rows), width)


def threads() -> int:
    """How many threads a rank takes for copying and for the disk: ranks of one node share its cores."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min(8, cores // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))))
