"""Readers."""

import errno
import io
import os
from typing import Any

from fsspec.spec import AbstractBufferedFile

from ._client import library

# Small, because the client reads ahead itself, and random reads would pay for a larger one.
READ_BUFFER_BYTES = 64 << 10


class RawReader(io.RawIOBase):
    """An unbuffered reader. In a forked child, it opens its file again. With `inode`, the file must be that one."""

    mode = "rb"

    def __init__(self, state: str | None, path: str, inode: int | None = None) -> None:
        self._state, self.path, self._position, self._pid = state, path, 0, 0
        self._open(inode)

    def _open(self, inode: int | None) -> None:
        handle, details = library().Client(self._state).open(self.path)
        if inode not in (None, details["ino"]):
            handle.close(commit=False)
            message = f"cannot read {self.path}: it was replaced since it was first opened; open it again"
            raise OSError(errno.ESTALE, message)
        self._handle, self.details, self._pid = handle, details, os.getpid()

    def _current_handle(self) -> Any:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if self._pid != os.getpid():
            self._open(self.details["ino"])
        return self._handle

    def current_size(self) -> int:
        return self._current_handle().size()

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
        count = self._current_handle().read(self._position, buffer)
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
            self._handle.close(commit=False)


class Reader(io.BufferedReader):
    """A buffered reader, with the attributes that fsspec's users expect. Unpickling opens the same file again."""

    def __init__(self, state: str | None, path: str, inode: int | None = None, position: int = 0) -> None:
        raw = RawReader(state, path, inode)
        raw.seek(position)
        super().__init__(raw, READ_BUFFER_BYTES)
        self._state, self.path, self.size = state, path, raw.details["size"]
        self.details = {"name": path, **raw.details}

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        if self.closed:
            raise ValueError(f"cannot pickle the reader of {self.path}: it is closed")
        return Reader, (self._state, self.path, self.details["ino"], self.tell())


class CachedReader(AbstractBufferedFile):
    """A reader with one of fsspec's caches. `blockcache::` replaces that cache with its own."""

    def __init__(self, fs: Any, path: str, **options: Any) -> None:
        self._reader = Reader(fs.state, path)
        self.details = self._reader.details
        super().__init__(fs, path, "rb", **options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        self._reader.seek(start)
        return self._reader.read(max(end - start, 0))

    def close(self) -> None:
        super().close()
        self._reader.close()
