"""The costs and the safety of prefetching and of checkpoint loads. tests/tests/all/rings.rs also runs it on a mount."""

import ctypes
import mmap
import os
import random
import signal

import numpy
import pytest
import torch
from firefly.checkpoint import CheckpointError, Checkpoints
from firefly.data import Batches, Records, write_records
from torch.utils.data import Subset

ON_MOUNT = bool(os.environ.get("FIREFLY_TEST_MOUNT"))
SAMPLES = [random.Random(number).randbytes(9000 if number % 51 in (1, 2) else 20) for number in range(51 * 80)]
"""Eight index pages. Every 51st sample is too far from the next to share a request with it."""


def spaced(first):
    return list(range(3 + first, len(SAMPLES), 51))[::-1]


def read_calls():
    """The number of read system calls of this process so far, including one of its own."""
    with open("/proc/self/io", "rb", buffering=0) as file:
        return int(file.read(4096).split(b"syscr:")[1].split()[0])


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    path = tmp_path_factory.mktemp("records") / "packed"
    write_records(path, SAMPLES)
    return path


@pytest.mark.parametrize("cache", [True, False])
def test_a_batch_reads_no_index_page_twice(packed, cache):
    def reads():
        records = Records(packed, cache=cache)
        records.__getitems__(spaced(0))
        before = read_calls()
        assert records.__getitems__(spaced(1)) == [SAMPLES[index] for index in spaced(1)]
        return read_calls() - before - 1

    # The count is that of the whole process, so unrelated reads can add to it.
    assert min(reads() for _ in range(3)) == (0 if ON_MOUNT and not cache else 80)


@pytest.mark.parametrize("cache", [True, False])
def test_views_and_prefetched_batches_survive_later_reads_and_a_fork(packed, cache):
    records = Records(packed, cache=cache, views=True)
    views = records.__getitems__(spaced(0))
    assert all(type(view) is memoryview and view.readonly for view in views)

    def is_right():
        # The oldest prefetched batches were dropped, some with reads in flight.
        batches = [records.__getitems__(spaced(first)) for first in range(6)]
        return [views, *batches] == [[SAMPLES[index] for index in spaced(first)] for first in (0, *range(6))]

    for first in range(6):
        records.prefetch(spaced(first))
    child = os.fork()
    if child == 0:
        signal.alarm(60)
        try:
            records.prefetch(spaced(5))
            os._exit(0 if is_right() else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert is_right()
    assert type(Records(packed, cache=cache)[0]) is bytes


def test_the_read_of_a_prefetched_batch_reports_its_error(tmp_path):
    path = tmp_path / "packed"
    write_records(path, SAMPLES[:200])
    records, wanted = Records(path, cache=False), [0, 51, 199]
    records.prefetch([200])
    records.__getitems__(wanted)
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"wrong")
    records.prefetch(wanted)
    with pytest.raises(ValueError, match="sample 0 is damaged"):
        records.read(wanted)
    os.truncate(path, 30_000)
    records.prefetch(wanted[1:])
    with pytest.raises(ValueError, match="was truncated while it was open"):
        records.read(wanted[1:])


class Watched(Records):
    """Each sample says how many batches were in flight when its own was read, and whether that was one of them."""

    def read(self, indices):
        state = len(self._prefetched), numpy.array(indices).tobytes() in self._prefetched
        return ((content, state) for content in super().read(indices))


@pytest.mark.parametrize(("workers", "parts"), [(0, [0]), (2, [0, 2, 1])])
def test_each_worker_has_two_batches_in_flight(packed, workers, parts):
    dataset = Subset(Watched(packed, cache=False), spaced(0))
    batches = Batches(dataset, 12, shuffle=False, rank=parts, ranks=len(parts), num_workers=workers, collate_fn=list)
    batches = list(batches)
    assert sorted(content for batch in batches for content, _ in batch) == sorted(SAMPLES[index] for index in spaced(0))
    last = max(1, workers)
    assert [batch[0][1] for batch in batches] == [(2, True)] * (len(batches) - last) + [(1, True)] * last


def cached_bytes(path):
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapping:
        pages = numpy.zeros(-(-len(mapping) // mmap.PAGESIZE), numpy.uint8)
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))
        assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(mapping)), ctypes.c_void_p(pages.ctypes.data)) == 0
    return int((pages & 1).sum()) * mmap.PAGESIZE


def test_a_load_uses_the_page_cache_only_if_the_ranks_of_a_node_share_the_data(tmp_path, monkeypatch):
    saved = {f"tensor{number}": torch.rand(size) for number, size in enumerate([0, 1, 77, 9_000_001, 300_000, 5])}
    checkpoints = Checkpoints(tmp_path)
    checkpoints.save(1, saved)
    checkpoints.wait()
    (file,) = tmp_path.glob("step-1.*/0.safetensors")
    if cached_bytes(file) > file.stat().st_size // 2:
        pytest.skip("this file system has no direct I/O")

    def load():
        state = {name: torch.zeros_like(tensor) for name, tensor in saved.items()}
        before = read_calls()
        checkpoints.load(state)
        assert all(torch.equal(state[name], tensor) for name, tensor in saved.items())
        return read_calls() - before

    load()
    assert cached_bytes(file) < file.stat().st_size // 2
    # The file has 36 requests.
    assert (load() < 36) == ON_MOUNT
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    load()
    assert cached_bytes(file) >= file.stat().st_size
    monkeypatch.delenv("LOCAL_WORLD_SIZE")
    with file.open("r+b") as stream:
        stream.seek(20 << 20)
        stream.write(b"wrong")
    with pytest.raises(CheckpointError, match="checksum mismatch in tensor3"):
        load()
