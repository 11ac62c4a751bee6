"""The Python API of 3FS. tests/tests/all/rings.rs also runs this with its files on a mount."""

import errno
import importlib
import os
import random
import sys
import types
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import pytest
from hf3fs_fuse.io import IorPriority, extract_mount_point, make_ioring, make_iovec, read_file

SGLANG = Path(__file__).resolve().parents[2] / ".cache" / "sglang"
MIB = 1 << 20


@pytest.fixture
def shm():
    memory = SharedMemory(size=18 * MIB, create=True)
    memory.unlink()
    yield memory
    memory.close()


def test_results_come_in_the_order_of_their_requests(tmp_path, shm):
    mount, data = extract_mount_point(str(tmp_path / "file")), random.Random(1).randbytes(18 * MIB)
    iov, writes, reads = make_iovec(shm, mount), make_ioring(mount, 4, for_read=False), make_ioring(mount, 4)
    with open(tmp_path / "file", "w+b") as file, open(tmp_path / "file", "ab") as unreadable:
        shm.buf[:] = data
        for start in 9 * MIB, 0:
            writes.prepare(iov[start:][: 9 * MIB], False, file.fileno(), start)
        assert [done.result for done in writes.submit().wait(min_results=2)] == [9 * MIB] * 2
        assert file.read() == data

        shm.buf[:] = bytes(len(data))
        reads.prepare(iov[MIB:], True, file.fileno(), 5, "large")
        reads.prepare(iov[:10], True, unreadable.fileno(), 0, "failed")
        reads.prepare(iov[10:20], True, file.fileno(), len(data) - 3, "short")
        reads.prepare(iov[20:30], True, file.fileno(), 7, "small")
        with pytest.raises(BlockingIOError):
            reads.prepare(iov[:1], True, file.fileno(), 0)
        results = [(done.userdata, done.result) for done in reads.submit().wait(min_results=4)]
    assert results == [("large", 17 * MIB), ("failed", -errno.EBADF), ("short", 3), ("small", 10)]
    assert bytes(shm.buf[:30]) == bytes(10) + data[-3:] + bytes(7) + data[7:17]
    assert bytes(shm.buf[MIB:]) == data[5:][: 17 * MIB]
    assert all(reads._rings.values()) == bool(os.environ.get("FIREFLY_TEST_MOUNT"))


def test_the_programs_own_slice_gets_the_result_of_each_use(tmp_path, shm):
    (tmp_path / "file").write_text("content")
    part, ring = make_iovec(shm, None)[:10], make_ioring(None, 1)
    with open(tmp_path / "file", "rb") as file:
        for offset, expected in (0, b"content"), (4, b"ent"), (7, b""):
            (done,) = ring.prepare(part, True, file.fileno(), offset).wait()
            assert done.result == part.result and bytes(shm.buf[: part.result]) == expected


@pytest.mark.parametrize("read", [True, False])
def test_a_request_for_a_closed_file_does_not_reach_the_next_file_with_its_descriptor(tmp_path, shm, read):
    for name in "first", "second":
        (tmp_path / name).write_text(name)
    iov, ring = make_iovec(shm, None), make_ioring(None, 2, for_read=read)
    shm.buf[:4] = b"abcd"
    with open(tmp_path / "first", "r+b") as first, open(tmp_path / "second", "r+b") as second:
        ring.prepare(iov[:2], read, first.fileno(), 0)
        os.dup2(second.fileno(), first.fileno())
        ring.prepare(iov[2:4], read, first.fileno(), 2)
        assert [done.result for done in ring.wait(min_results=2)] == [-errno.EBADF, 2]
    assert bytes(shm.buf[:4]) == (b"abco" if read else b"abcd")
    assert (tmp_path / "first").read_text() == "first"
    assert (tmp_path / "second").read_text() == ("second" if read else "secdnd")


@pytest.mark.slow
def test_the_client_of_sglang_reads_what_it_has_written(tmp_path, monkeypatch):
    import torch

    assert SGLANG.is_dir(), "run `deploy/setup.sh sglang`"
    # Their `__init__.py` files import the whole server.
    names = ["sglang", "srt", "mem_cache", "storage", "hf3fs"]
    for parts in [names[:count] for count in range(1, len(names) + 1)] + [["sglang", "srt", "utils"]]:
        package = types.ModuleType(".".join(parts))
        package.__path__ = [str(SGLANG.joinpath(*parts))]
        monkeypatch.setitem(sys.modules, package.__name__, package)
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(SGLANG / "build"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    module = importlib.import_module(".".join([*names, "hf3fs_usrbio_client"]))

    page, count = 64 << 10, 32
    client = module.Hf3fsUsrBioClient(str(tmp_path / "cache"), 100 * page, page, count, 5)
    offsets = [page * number for number in random.Random(1).sample(range(100), count)]
    pages = [torch.randn(page // 2).bfloat16() for _ in offsets]
    assert client.batch_write(offsets, pages) == [page] * count
    read = [torch.empty_like(each) for each in pages]
    assert client.batch_read(offsets[::-1], read) == [page] * count
    assert all(map(torch.equal, read, pages[::-1]))
    client.close()


def test_read_file_returns_the_bytes_or_passes_blocks_to_a_callback(tmp_path):
    (file := tmp_path / "file").write_bytes(b"0123456789")
    assert read_file(str(file), off=2, priority=IorPriority.HIGH) == b"23456789"
    blocks, answers = [], iter([None, 1, True])
    read_file(str(file), block_size=4, cb=lambda block, at: blocks.append((at, bytes(block))) or next(answers))
    assert blocks == [(0, b"0123"), (4, b"4567"), (1, b"1234")]
