"""Host memory for saves and loads. It is reused, because allocating takes longer than copying."""

import io
import mmap
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from errno import EFBIG, ENOMEM

import torch

from . import native
from .registration import Registration

__all__ = ["Memory", "SharedFile", "accelerator_of", "copy", "is_plain", "pack", "view_like"]


class Memory:
    """The staging buffer."""

    def __init__(self) -> None:
        self._bytes = torch.empty(0, dtype=torch.uint8)
        self._registration: Registration | None = None
        self._process = os.getpid()

    def reserve(self, size: int, device: torch.device | None = None) -> torch.Tensor:
        """A page-aligned buffer of at least `size` bytes, pinned if `device` is given. Its content may be lost."""
        # The buffer of a load is replaced instead of pinned: under DDP it holds the whole state, not one share.
        if self._bytes.numel() < size or self._process != os.getpid() or (device and not self._registration):
            self._bytes, self._registration = torch.empty(0, dtype=torch.uint8), None
            self._bytes, self._process = _allocate(size + size // 64), os.getpid()
            self._registration = Registration(self._bytes, device) if device else None
        return self._bytes


class SharedFile:
    """A file in shared memory, whose content outlives the process."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._file = io.FileIO(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), "r+")
        self._registration: Registration | None = None
        self._bytes = torch.empty(0, dtype=torch.uint8)

    def reserve(self, size: int, device: torch.device | None = None) -> torch.Tensor:
        """Invalidates the file, resizes it and returns its mapping, which is pinned if `device` is given."""
        file = self._file.fileno()
        os.pwrite(file, bytes(8), 0)
        if os.fstat(file).st_size < size:
            # A lack of memory raises here, instead of causing SIGBUS at a later write.
            with _naming_limits(size):
                os.posix_fallocate(file, 0, size)
            # If the file was larger once, the device would still write to the pages that truncation removed.
            self._registration = None
        os.truncate(file, size)
        if self._bytes.numel() < size:
            # Faulting pages in one by one takes longer than writing them.
            with _naming_limits(size):
                mapping = mmap.mmap(file, 0, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
            self._bytes = torch.frombuffer(mapping, dtype=torch.uint8)
        if device and not self._registration:
            self._registration = Registration(self._bytes[:size], device)
        return self._bytes[:size]

    def close(self) -> None:
        self._registration = None
        self._file.close()

    def __del__(self) -> None:
        self.close()

    def content(self) -> torch.Tensor:
        """A mapping of the whole file."""
        return torch.frombuffer(mmap.mmap(self._file.fileno(), 0, flags=mmap.MAP_SHARED), dtype=torch.uint8)


@contextmanager
def _naming_limits(size: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (EFBIG, ENOMEM):
            limit = "ulimit -f" if error.errno == EFBIG else "ulimit -v"
            error.strerror = f"cannot allocate {size} bytes for a checkpoint: {error.strerror}; check `{limit}`"
        raise


def _allocate(size: int) -> torch.Tensor:
    size = -(-size // mmap.PAGESIZE) * mmap.PAGESIZE
    with _naming_limits(size):
        memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    try:
        # After a fork, such as of a data loader worker, the kernel would copy each page that we write to. A direct
        # write in flight could then use the wrong page (open(2), O_DIRECT).
        memory.madvise(mmap.MADV_DONTFORK)
    except (AttributeError, OSError):  # not supported everywhere
        pass
    with suppress(AttributeError, OSError):
        # Otherwise the page faults of a first load take longer than its copies.
        memory.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=torch.uint8)


def accelerator_of(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    """The device of the first tensor that is not on the host."""
    return next((tensor.device for tensor in tensors if not tensor.is_cpu), None)


def view_like(tensor: torch.Tensor, memory: torch.Tensor, offset: int) -> torch.Tensor:
    """The bytes of `memory` from `offset` on, with the type and shape of `tensor`."""
    return memory[offset : offset + tensor.nbytes].view(tensor.dtype).view(tensor.shape)


def pack(contents: Sequence[torch.Tensor], places: Sequence[tuple[int, int]], memory: torch.Tensor) -> None:
    """Copies tensors into `memory`. `places` has the offset and size of each."""
    start = memory.data_ptr()
    plain, others = [], []
    for content, (offset, size) in zip(contents, places, strict=True):
        if is_plain(content):
            plain.append((content.data_ptr(), start + offset, size))
        else:
            others.append((content, view_like(content, memory, offset)))
    _copy(plain, others)


def copy(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copies each first tensor into the second, which has the same shape and type."""
    plain, others = [], []
    for source, target in pairs:
        if is_plain(source) and is_plain(target):
            plain.append((source.data_ptr(), target.data_ptr(), source.nbytes))
        else:
            others.append((source, target))
    _copy(plain, others)


def _copy(plain: list[tuple[int, int, int]], others: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
    for source, target in others:
        target.copy_(source, non_blocking=True)
    native.copy(plain)
    for device in {tensor.device for pair in others for tensor in pair if not tensor.is_cpu}:
        torch.accelerator.current_stream(device).synchronize()


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether the tensor is contiguous in host memory, so that memcpy can copy it."""
    return tensor.is_cpu and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()
