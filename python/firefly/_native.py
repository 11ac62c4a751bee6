"""The loader of the bundled Rust library (python/native), whose functions run without the GIL."""

import ctypes
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from ctypes import Structure, c_size_t, c_void_p
from pathlib import Path

import numpy as np

__all__ = ["TEXT_BYTES", "Text", "call", "call_blocking", "functions", "table", "threads"]

LIBRARY = "libffcheckpoint.so"
TEXT_BYTES = 4096


class Text(Structure):
    """A buffer for a message from the library."""

    _fields_ = (("at", c_void_p), ("bytes", c_size_t))


def functions(*signatures: tuple[str, object, tuple[object, ...]]) -> ctypes.CDLL:
    """The library, with the given functions declared by name, result type and argument types."""
    # As with libffreduce.so, only the copy that was built with the package is used.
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


def call(error_type: type[Exception], function: Callable[..., int], *arguments: object) -> None:
    """Calls `function`. Raises OSError for a system error, and `error_type` for any other."""
    buffer = ctypes.create_string_buffer(TEXT_BYTES)
    code = function(*arguments, Text(ctypes.addressof(buffer), TEXT_BYTES))
    if code == 0:
        return
    text = buffer.value.decode(errors="replace")
    raise error_type(text) if code < 0 else OSError(code, text)


def call_blocking(error_type: type[Exception], function: Callable[..., int], *arguments: object) -> None:
    """As `call`, for a function that returns at a signal, so that Python can run the handler."""
    while True:
        with suppress(InterruptedError):
            return call(error_type, function, *arguments)


def table(rows: Sequence[tuple[int, ...]], width: int) -> np.ndarray:
    return np.array(rows, np.uint64).reshape(len(rows), width)


def threads() -> int:
    """The number of threads for copies and checksums. The ranks of a node share its cores."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min(8, cores // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))))
