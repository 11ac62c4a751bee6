"""A ring of any release, through the C interface of its library."""

import ctypes
from ctypes import byref, c_int64, c_size_t, c_uint64, c_void_p
from pathlib import Path

BLOCK = 4096
BLOCKS = 16
TIMEOUT_MS = 60_000


class Ring:
    """A ring on one new file of `BLOCKS` blocks."""

    def __init__(self, library: str, path: Path) -> None:
        self.library, self.file = ctypes.CDLL(library), path.open("w+b", buffering=0)
        self.handle, self.id = c_void_p(), c_uint64()
        self.call("open", self.file.fileno(), BLOCKS, c_size_t(BLOCKS * BLOCK), byref(self.handle))
        self.call("add", self.handle, self.file.fileno(), byref(self.id))
        self.library.fs3_ring_memory.restype = c_void_p
        self.memory = self.library.fs3_ring_memory(self.handle, byref(c_size_t()))

    def call(self, name: str, *arguments: object) -> None:
        if errno := getattr(self.library, f"fs3_ring_{name}")(*arguments):
            raise OSError(abs(errno), f"fs3_ring_{name} failed")

    def transfer(self, direction: str) -> None:
        for offset in range(0, BLOCKS * BLOCK, BLOCK):
            place = c_void_p(self.memory + offset)
            self.call(direction, self.handle, self.id, c_uint64(offset), place, c_size_t(BLOCK), c_uint64(0))
        done, count = (c_int64 * (2 * BLOCKS))(), c_size_t()
        self.call("wait", self.handle, c_size_t(BLOCKS), TIMEOUT_MS, done, c_size_t(BLOCKS), byref(count))
        results = done[1 : 2 * count.value : 2]
        assert results == [BLOCK] * BLOCKS, f"ring {direction}: the results are {results}"

    def write(self, content: bytes) -> None:
        ctypes.memmove(self.memory, content, BLOCKS * BLOCK)
        self.transfer("write")

    def read(self) -> bytes:
        ctypes.memset(self.memory, 0, BLOCKS * BLOCK)
        self.transfer("read")
        return ctypes.string_at(self.memory, BLOCKS * BLOCK)

    def close(self) -> None:
        self.library.fs3_ring_close(self.handle)
        self.file.close()
