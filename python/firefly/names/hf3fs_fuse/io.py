"""The batched I/O of 3FS, as SGLang and vLLM use it. See docs/mounting.md#ring-io."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from firefly.ring import Ring

__all__ = ["IorPriority", "deregister_fd", "extract_mount_point", "make_ioring", "make_iovec", "read_file", "register_fd"]

# A larger request is an ordinary system call, whose cost is then small.
_RING_BYTES = 16 << 20
_RING_ENTRIES = 1024


@dataclass
class iovec:
    """A range of the program's shared memory. After `wait`, `result` has a byte count or a negative errno."""

    shm: Any
    base_off: int
    size: int
    result: int = 0
    userdata: Any = None

    def view(self) -> memoryview:
        """No view is kept, because it would keep the program from closing the memory."""
        return memoryview(self.shm.buf)[self.base_off : self.base_off + self.size]

    def __getitem__(self, part: slice) -> iovec:
        start, stop, step = part.indices(self.size)
        if step != 1:
            raise ValueError("cannot slice an iovec with a step")
        return iovec(self.shm, self.base_off + start, max(stop - start, 0))


def _identity(fd: int) -> tuple[int, int] | None:
    """The device and inode of an open file. A duplicate descriptor would not do: closing it releases POSIX locks."""
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return status.st_dev, status.st_ino


@dataclass
class _Request:
    given: iovec
    # A copy, because a program may queue the same range twice.
    iov: iovec
    fd: int
    offset: int
    identity: tuple[int, int] | None


class ioring:
    """A queue of reads or of writes. Results keep the order of the requests, because SGLang relies on it."""

    def __init__(self, entries: int, for_read: bool) -> None:
        self.entries, self._for_read = entries, for_read
        self._prepared: list[_Request] = []
        self._done: deque[iovec] = deque()
        # By process and device. `None`: that file system has no rings.
        self._rings: dict[tuple[int, int], Ring | None] = {}

    def prepare(self, iov: iovec, read: bool, fd: int, off: int, userdata: Any = None) -> ioring:
        """Queues a transfer between all of `iov` and the file at `off`."""
        if bool(read) != self._for_read:
            raise OSError(errno.EINVAL, f"cannot queue a request: use a ring with `for_read={bool(read)}`")
        if not 0 <= off < 2**63:
            raise OSError(errno.EINVAL, f"cannot queue a request: offset {off} is out of range")
        if len(self._prepared) + len(self._done) >= self.entries:
            raise OSError(errno.EAGAIN, "cannot queue a request: all entries are in use; call `wait` first")
        own = iovec(iov.shm, iov.base_off, iov.size, userdata=userdata)
        self._prepared.append(_Request(iov, own, fd, off, _identity(fd)))
        return self

    def submit(self) -> ioring:
        """Runs the queued requests to their end."""
        requests, self._prepared = self._prepared, []
        by_file: dict[int, list[_Request]] = {}
        for request in requests:
            by_file.setdefault(request.fd, []).append(request)
        batches: dict[Ring, list[tuple[int, _Request]]] = {}
        for fd, of_file in by_file.items():
            identity = _identity(fd)
            opened = self._open(fd, device=identity[0]) if identity else None
            for request in of_file:
                if request.identity != identity:
                    # The file was closed, and its descriptor may now belong to another one.
                    request.iov.result = -errno.EBADF
                elif opened and request.iov.size <= _RING_BYTES:
                    batches.setdefault(opened[0], []).append((opened[1], request))
                else:
                    self._run_alone(request)
        try:
            for ring, batch in batches.items():
                self._run(ring, deque(batch))
        except BaseException:
            # The next batch would get the completions of this one.
            self._rings.clear()
            raise
        for request in requests:
            request.given.result, request.given.userdata = request.iov.result, request.iov.userdata
            self._done.append(request.iov)
        return self

    def wait(self, *, max_results: int = 0, min_results: int = 0, timeout: Any = None) -> list[iovec]:
        """The oldest results: at most the larger of both counts, or one. `submit` has waited already."""
        self.submit()
        return [self._done.popleft() for _ in range(min(len(self._done), max(max_results, min_results, 1)))]

    def _open(self, fd: int, device: int) -> tuple[Ring, int] | None:
        """The ring for a file, and the file's handle in it."""
        key = os.getpid(), device
        try:
            if key not in self._rings:
                self._rings[key] = None
                self._rings[key] = Ring(fd, _RING_ENTRIES, _RING_BYTES)
            ring = self._rings[key]
            return (ring, ring.add(fd)) if ring else None
        except OSError:
            return None

    def _run_alone(self, request: _Request) -> None:
        transfer, iov = os.preadv if self._for_read else os.pwritev, request.iov
        try:
            while iov.result < iov.size and (
                count := transfer(request.fd, [iov.view()[iov.result :]], request.offset + iov.result)
            ):
                iov.result += count
            if not self._for_read:
                # A write through a ring is durable too.
                os.fdatasync(request.fd)
        except OSError as error:
            iov.result = -(error.errno or errno.EIO)

    def _run(self, ring: Ring, remaining: deque[tuple[int, _Request]]) -> None:
        """The data pass through the ring's own memory, because the mount cannot trust memory that a program can shrink."""
        memory, queue = ring.memory.data, ring.read if self._for_read else ring.write
        while remaining:
            placed: list[tuple[iovec, int]] = []
            place = 0
            while remaining and len(placed) < _RING_ENTRIES and place + remaining[0][1].iov.size <= _RING_BYTES:
                file, request = remaining.popleft()
                iov = request.iov
                if not self._for_read:
                    memory[place : place + iov.size] = iov.view()
                queue(file, request.offset, place, iov.size, len(placed))
                placed.append((iov, place))
                place += iov.size
            for tag, result in ring.wait():
                iov, place = placed[tag]
                iov.result = result
                if self._for_read and result > 0:
                    iov.view()[:result] = memory[place : place + result]


class IorPriority:
    """The values of `priority`, which fs3 ignores."""

    HIGH, NORMAL, LOW = -1, 0, 1


def make_iovec(shm: Any, hf3fs_mount_point: str | None, block_size: int = 0, numa: int = -1) -> iovec:
    """Wraps a `multiprocessing.shared_memory.SharedMemory`."""
    return iovec(shm, 0, len(shm.buf))


def make_ioring(
    hf3fs_mount_point: str | None,
    entries: int,
    for_read: bool = True,
    io_depth: int = 0,
    priority: int | None = None,
    timeout: int | None = None,
    numa: int = -1,
    flags: int = 0,
) -> ioring:
    """A queue for `entries` requests. The options that only tune 3FS are ignored."""
    if flags & 2:
        raise OSError(errno.ENOTSUP, "cannot create the ring: fs3 reads holes as zeros; remove flag 2")
    return ioring(entries, bool(for_read))


def register_fd(fd: int, flags: int = 0) -> None:
    """Only checks the descriptor, because each batch registers its files."""
    os.fstat(fd)


def deregister_fd(fd: int) -> None:
    """Does nothing: see `register_fd`."""


def extract_mount_point(path: str) -> str:
    """The mount point of the path's file system. Any file system works, but only fs3 batches the requests."""
    path = os.path.realpath(path)
    while not os.path.ismount(path):
        path = os.path.dirname(path)
    return path


def read_file(
    fn: str,
    hf3fs_mount_point: str | None = None,
    block_size: int = 1 << 30,
    off: int = 0,
    priority: int | None = None,
    cb: Callable[[memoryview, int], int | bool | None] | None = None,
) -> bytes | None:
    """Returns a file's bytes from `off`, or passes each block and its offset to `cb`.

    `cb` may return the next offset, or True to stop.
    """
    with open(fn, "rb") as file:
        file.seek(off)
        if cb is None:
            return file.read()
        while block := file.read(block_size):
            answer = cb(memoryview(block), file.tell() - len(block))
            if type(answer) is int:
                file.seek(answer)
            elif answer:
                break
    return None
