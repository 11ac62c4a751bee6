"""File objects."""

import atexit
import contextlib
import errno
import io
import os
import sys
import threading
import warnings
import weakref
from typing import Any

from . import _client

# Small, because the client reads ahead itself, and random reads would pay for a larger one.
READ_BUFFER_BYTES = 64 << 10


class RawReader(io.RawIOBase):
    """An unbuffered reader. In a forked child, it opens its file again."""

    mode = "rb"

    def __init__(self, state: str | None, path: str) -> None:
        self._state, self.path, self._position, self._pid = state, path, 0, 0
        self._handle, self.details = _client.call(_client.connection(state), "open", path=path, write=False)
        self._pid = os.getpid()

    def _current_handle(self) -> int:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._pid != os.getpid():
            handle, details = _client.call(_client.connection(self._state), "open", path=self.path, write=False)
            if details["ino"] != self.details["ino"]:
                _client.call(handle, "close", commit=False)
                message = f"cannot read {self.path} after a fork: it was replaced since it was opened; open it again"
                raise OSError(errno.ESTALE, message)
            self._handle, self._pid = handle, os.getpid()
        return self._handle

    def current_size(self) -> int:
        return _client.call(self._current_handle(), "stat_file")["size"]

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
            raise ValueError(f"cannot seek in {self.path}: unsupported whence {whence}")
        if whence != os.SEEK_SET:
            offset += self._position if whence == os.SEEK_CUR else self.current_size()
        if offset < 0:
            raise OSError(errno.EINVAL, f"cannot seek in {self.path}: the position is negative")
        self._position = offset
        return offset

    def readinto(self, buffer: Any) -> int:
        count = _client.read(self._current_handle(), self._position, buffer)
        self._position += count
        return count

    def readall(self) -> bytes:
        # The inherited method reads 8 KiB at a time.
        parts, buffered = [], io.BufferedReader(self, 1)
        try:
            while part := buffered.read(max(self.current_size() - self._position, 1)):
                parts.append(part)
        finally:
            buffered.detach()
        return b"".join(parts)

    def close(self) -> None:
        is_own = not self.closed and self._pid == os.getpid()
        super().close()
        if is_own:
            _client.call(self._handle, "close", commit=False)


class Reader(io.BufferedReader):
    """A buffered reader, with the attributes that fsspec's users expect."""

    def __init__(self, state: str | None, path: str) -> None:
        raw = RawReader(state, path)
        super().__init__(raw, READ_BUFFER_BYTES)
        self.path, self.details, self.size = path, {"name": path, **raw.details}, raw.details["size"]


class Writer(io.BufferedIOBase):
    """A sequential writer. The client buffers the data.

    With "wb" and "xb", the file gets its name when it is closed without an error. With "ab", writes go to the file.
    """

    def __init__(self, state: str | None, path: str, mode: str, autocommit: bool) -> None:
        self.path, self.mode, self._autocommit = path, mode, autocommit
        self._handle: int | None = None
        self._pid, self._lock, self._position = os.getpid(), threading.Lock(), 0
        self._exception_at_open = sys.exc_info()[1]
        self._has_failed = self._is_abandoned = False
        connection = _client.connection(state)
        if mode == "ab":
            self._handle, details = _client.call(connection, "open", path=path, write=True)
            self._position = details["size"]
        else:
            self._handle = _client.call(connection, "create", path=path, replace=mode == "wb")
        _writers.add(self)

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: Any) -> int:
        if self.closed or self._handle is None:
            raise ValueError("I/O operation on closed file")
        if self._pid != os.getpid():
            raise OSError(errno.EBADF, f"cannot write {self.path}: it was opened before a fork; open it in the child")
        with self._lock:
            try:
                count = _client.write(self._handle, _client.APPEND if self.mode == "ab" else self._position, data)
            except (OSError, KeyboardInterrupt):
                self._has_failed = True
                raise
            self._position += count
        return count

    def flush(self) -> None:
        if self.mode == "ab" and self._handle is not None and self._pid == os.getpid():
            _client.call(self._handle, "sync")

    def _finish(self, commit: bool) -> None:
        handle, self._handle = self._handle, None
        if handle is not None and self._pid == os.getpid():
            _client.call(handle, "close", commit=commit)

    def commit(self) -> None:
        """Gives the file its name. fsspec calls this at the end of a transaction."""
        if self._has_failed:
            self.discard()
            raise OSError(errno.EIO, f"cannot complete {self.path}: a write has failed; write the file again")
        self._finish(commit=True)

    def discard(self) -> None:
        """Removes what was written, and leaves the destination unchanged. Appended data stays."""
        self._finish(commit=False)

    def _discard_because(self, cause: str) -> None:
        self._has_failed = True
        # The cause matters more than a temporary file that stays.
        with contextlib.suppress(OSError):
            self.discard()
        warnings.warn(f"fs3://{self.path} was not written: {cause}", RuntimeWarning, stacklevel=3)

    def close(self) -> None:
        if self.closed:
            return
        # Wrappers such as `fsspec.open` and TextIOWrapper call `close` even if their block has failed.
        exception = sys.exc_info()[1]
        if exception is self._exception_at_open or isinstance(exception, GeneratorExit):
            exception = None
        try:
            if self._handle is None or self._pid != os.getpid():
                return
            if self.mode == "ab":
                self.commit()
            elif self._is_abandoned:
                self._discard_because("it was never closed")
            elif exception is not None:
                self._discard_because(f"it was closed during a {type(exception).__name__}")
                # A handler that closes the file and continues must not miss the loss.
                raise exception
            elif self._autocommit:
                self.commit()
        finally:
            self._exception_at_open = None
            super().close()

    def _dealloc_warn(self, source: object) -> None:
        """TextIOWrapper calls this before `close` if it is being garbage collected."""
        self._is_abandoned = True

    def __del__(self) -> None:
        self._is_abandoned = True
        self.close()


_writers: weakref.WeakSet[Writer] = weakref.WeakSet()


@atexit.register
def _abandon_writers() -> None:
    """Runs before the connections are closed, because it is registered later."""
    for writer in list(_writers):
        writer.__del__()
