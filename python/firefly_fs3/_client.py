"""Calls into the bundled Rust library (python/native/src/fs3.rs). They run without the GIL.

Finalisers write and close files while the interpreter clears other modules. So `write`, `sync`, `close` and
`note_loss` use only this module's own names, and no Python code of the standard library.
"""

import builtins
import ctypes
import importlib.util
import json
import os
import threading
from array import array
from collections.abc import Callable, Sequence
from ctypes import POINTER, addressof, byref, c_char, c_char_p, c_size_t, c_ssize_t, c_uint64, c_void_p
from errno import ENOTCONN
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

# The interpreter clears the original before it runs the last finalisers.
globals()["__builtins__"] = vars(builtins).copy()

LIBRARY = "libffcheckpoint.so"
MESSAGE_BYTES = 4096

_PYBUF_SIMPLE, _PYBUF_WRITABLE = 0, 1
Message = c_char * MESSAGE_BYTES


class _Text(ctypes.Structure):
    _fields_ = (("at", c_void_p), ("bytes", c_size_t))


class _Buffer(ctypes.Structure):
    """`Py_buffer`. ctypes has no other way to get the address of read-only memory without a copy."""

    _fields_ = (("buf", c_void_p), ("obj", c_void_p), ("len", c_ssize_t), ("rest", c_void_p * 8))


_get_buffer = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, POINTER(_Buffer), ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer = ctypes.PYFUNCTYPE(None, POINTER(_Buffer))(("PyBuffer_Release", ctypes.pythonapi))
_new_bytes = ctypes.PYFUNCTYPE(ctypes.py_object, c_void_p, c_ssize_t)(("PyBytes_FromStringAndSize", ctypes.pythonapi))


@cache
def _library() -> ctypes.CDLL:
    package = importlib.util.find_spec("firefly")
    path = Path(package.origin).with_name(LIBRARY) if package and package.origin else None
    if path is None or not path.exists():
        raise ImportError(f"cannot use fs3://: firefly was installed without {LIBRARY}; reinstall firefly-cluster")
    library = ctypes.CDLL(str(path))
    library.ffc_fs3_call.argtypes = (c_uint64, c_char_p, POINTER(c_char_p), _Text)
    library.ffc_fs3_read.argtypes = (c_uint64, c_uint64, c_void_p, POINTER(c_size_t), _Text)
    library.ffc_fs3_read_ranges.argtypes = (c_uint64, c_void_p, c_void_p, c_size_t, POINTER(c_char_p), _Text)
    library.ffc_fs3_write.argtypes = (c_uint64, POINTER(c_uint64), c_void_p, c_size_t, _Text)
    library.ffc_fs3_free.argtypes, library.ffc_fs3_free.restype = (c_void_p,), None
    library.ffc_fs3_finish.argtypes = ()
    ctypes.pythonapi.Py_AtExit(library.ffc_fs3_exit)
    return library


def _error(errno: int, message: str) -> OSError:
    return (ConnectionError if errno == ENOTCONN else OSError)(errno, message)


def _check(function: Callable[..., int], *arguments: object, message: Any = None) -> None:
    message = Message() if message is None else message
    if code := function(*arguments, _Text(addressof(message), MESSAGE_BYTES)):
        raise _error(code, message.value.decode(errors="replace"))


def encode(path: str) -> str:
    """One character for each byte of the path."""
    if "\0" in path:
        raise ValueError(f"invalid path {path!r}: it contains a NUL character")
    return os.fsencode(path).decode("latin-1")


def decode(name: str) -> str:
    return os.fsdecode(name.encode("latin-1"))


def _reply(function: Callable[..., int], *arguments: object, message: Any = None) -> bytes:
    reply = c_char_p()
    _check(function, *arguments, byref(reply), message=message)
    try:
        return reply.value or b""
    finally:
        _library().ffc_fs3_free(reply)


def _send(handle: int, request: bytes, message: Any = None) -> bytes:
    return _reply(_library().ffc_fs3_call, handle, request, message=message)


def call(handle: int, operation: str, **arguments: object) -> Any:
    """Runs an operation on a connection or an open file. String arguments are paths."""
    request = {name: encode(value) if isinstance(value, str) else value for name, value in arguments.items()}
    return json.loads(_send(handle, json.dumps({operation: request}).encode()))


def sync(handle: int) -> None:
    _send(handle, b'{"sync": {}}')


def close(handle: int, commit: bool = False, message: Any = None) -> None:
    """Closes a file. A new one gets its name with `commit`, and is otherwise discarded. `message` receives an error."""
    _send(handle, b'{"close": {"commit": %s}}' % (b"true" if commit else b"false"), message)


def note_loss() -> None:
    """Makes the process exit with status 1."""
    _send(0, b'{"note_loss": {}}')


def finish() -> int:
    """Completes all open files and disconnects, as the interpreter's exit does. Returns the exit status."""
    return _library().ffc_fs3_finish()


def read(handle: int, offset: int, into: object) -> int:
    """Fills a buffer, and returns the number of bytes. It is smaller only at the end of the file."""
    buffer = _Buffer()
    _get_buffer(into, buffer, _PYBUF_WRITABLE)
    try:
        count = c_size_t(buffer.len)
        if buffer.len:
            _check(_library().ffc_fs3_read, handle, offset, buffer.buf, byref(count))
        return count.value
    finally:
        _release_buffer(buffer)


def open_many(connection: int, paths: Sequence[str]) -> tuple[int, list[tuple[int, int] | OSError]]:
    """Opens encoded paths concurrently. Returns one handle for all, and each file's index and size, or its error."""
    handle, results = call(connection, "open_many", paths=paths)
    return handle, [_error(**each) if isinstance(each, dict) else (each[0], each[1]) for each in results]


def read_ranges(handle: int, ranges: Sequence[tuple[int, int, int]]) -> list[bytes | OSError]:
    """Reads ranges (file index, offset, size) of the files of `open_many` as one batch."""
    # The library fills the results in place. Their memory is not initialised until then.
    contents = [_new_bytes(None, size) for _, _, size in ranges]
    rows, buffers = array("Q", chain.from_iterable(ranges)), (c_char_p * len(contents))(*contents)
    results = json.loads(_reply(_library().ffc_fs3_read_ranges, handle, rows.buffer_info()[0], buffers, len(contents)))
    return [
        _error(**result) if isinstance(result, dict) else content[:result]
        for content, result in zip(contents, results, strict=True)
    ]


def write(handle: int, position: c_uint64, data: object) -> int:
    """Writes all of `data`, advances the position, and returns the size."""
    buffer = _Buffer()
    _get_buffer(data, buffer, _PYBUF_SIMPLE)
    try:
        if buffer.len:
            _check(_library().ffc_fs3_write, handle, position, buffer.buf, buffer.len)
        return int(buffer.len)
    finally:
        _release_buffer(buffer)


_connections: dict[str | None, int] = {}
_lock = threading.Lock()


def connection(state: str | None) -> int:
    """This process's connection to a cluster. All threads share it, and so its caches."""
    if state not in _connections:
        with _lock:
            if state not in _connections:
                _connections[state] = call(0, "connect", state=state)
    return _connections[state]


def _forget_connections() -> None:
    global _lock
    _connections.clear()
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_forget_connections)
