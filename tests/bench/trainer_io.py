"""The file accesses of loaders and loggers, for everyday.py. Each function is the work of one process."""

import mmap
import os
import random
from collections.abc import Callable
from pathlib import Path

WORKERS = 4
SHARD_MIB = 1024
SAMPLE_BYTES = 8192
# The size of a read in Python's tarfile.
TAR_RECORD_BYTES = 10240


def write_shard(top: Path) -> None:
    with open(top / "shard", "wb") as file:
        file.writelines([os.urandom(1 << 20)] * SHARD_MIB)
        os.fsync(file)


def sample_offsets(worker: int, count: int) -> list[int]:
    return random.Random(worker).sample(range((SHARD_MIB << 20) - SAMPLE_BYTES), count)


def read_windows(top: Path, count: int, worker: int) -> None:
    """As nanoGPT and Megatron do."""
    with open(top / "shard", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as tokens:
        for offset in sample_offsets(worker, count):
            tokens.seek(offset)
            tokens.read(SAMPLE_BYTES)


def read_records(top: Path, count: int, worker: int) -> None:
    """MosaicML Streaming opens the shard for each sample, and finds it through an index at the start."""
    for offset in sample_offsets(worker, count):
        with open(top / "shard", "rb", buffering=0) as file:
            os.pread(file.fileno(), 8, offset // SAMPLE_BYTES * 4)
            os.pread(file.fileno(), SAMPLE_BYTES, offset)


def stream(top: Path, count: int, worker: int) -> None:
    """As WebDataset does."""
    with open(top / "shard", "rb", buffering=0) as file:
        file.seek(worker * (SHARD_MIB << 20) // WORKERS)
        for _ in range(count):
            file.read(TAR_RECORD_BYTES)


def append_lines(top: Path, count: int, worker: int, is_synced: bool = False) -> None:
    for step in range(count):
        with open(top / f"{worker}-{is_synced}.csv", "a") as file:
            print(step, 1.2345, file=file, flush=True)
            if is_synced:
                os.fsync(file)


def append_synced_lines(top: Path, count: int, worker: int) -> None:
    """This makes other file systems as durable as fs3 is at each close."""
    append_lines(top, count, worker, is_synced=True)


# Each with its number of operations per process.
WORKLOADS: dict[str, tuple[Callable[[Path, int, int], None], int]] = {
    "mapped token windows": (read_windows, 20),
    "reopened records": (read_records, 1000),
    "streamed shards": (stream, (128 << 20) // TAR_RECORD_BYTES),
    "reopened log": (append_lines, 300),
    "reopened log with fsync": (append_synced_lines, 300),
}
