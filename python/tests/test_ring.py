"""Reading and writing through memory that is shared with a mount. tests/tests/all/rings.rs runs this with its files on one."""

import array
import errno
import mmap
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy
import pytest
from firefly.data import Records, write_records
from firefly.ring import Ring


@pytest.fixture
def content(tmp_path):
    """A file, and what is in it."""
    content = random.Random(1).randbytes(300_000)
    (tmp_path / "file").write_bytes(content)
    return tmp_path / "file", content


def opened(file):
    """A ring, or a proof that other file systems have none."""
    try:
        return Ring(file, entries=32, size=1 << 17)
    except OSError as error:
        if os.environ.get("FIREFLY_TEST_MOUNT"):
            raise
        assert error.errno == errno.ENOTSUP
        pytest.skip("the files of this run lie on no mount")


def is_in_use(ring):
    try:
        ring.wait()
    except RuntimeError:
        return True
    return False


def test_reads_land_in_the_shared_memory(content):
    path, right = content
    with path.open("rb") as file, closing(opened(file)) as ring:
        name, numbers = ring.add(file), random.Random(2)
        for _ in range(20):
            offsets = [numbers.randrange(310_000) for _ in range(32)]
            for tag, offset in enumerate(offsets):
                ring.read(name, offset, tag * 4096, 4096, tag)
            done = ring.wait()
            assert sorted(tag for tag, _ in done) == list(range(32))
            for tag, size in done:
                read = ring.memory[tag * 4096 :][:size]
                assert read.tobytes() == right[offsets[tag] :][:4096]
        assert ring.wait(1, timeout=0.01) == []
        with pytest.raises(ValueError, match="`timeout` is NaN"):
            ring.wait(timeout=float("nan"))
        for tag, returned in (numpy.int64(7), 7), (2**64 - 1, 2**64 - 1), (numpy.int64(-2), 2**64 - 2):
            ring.read(name, numpy.uint32(5), numpy.int64(1), 3, tag)
            assert ring.wait() == [(returned, 3)] and ring.memory[1:4].tobytes() == right[5:8]
        for limits in {"timeout": float("inf")}, {"timeout": 2**31}, {"least": 2**64}:
            ring.read(name, 0, 0, 1 << 17)
            assert ring.wait(**limits) == [(0, 1 << 17)]
        for entries, size in (2**32 + 2, 1), (1, 2**64 + 1):
            with pytest.raises(OSError, match="4096 entries"):
                Ring(file, entries, size)
        with pytest.raises(TypeError, match="an open file"):
            Ring(str(path))
        with pytest.raises(TypeError):
            ring.read(name, 1.5, 0, 1)
        for place, size in (-1, 1), (1, -1):
            with pytest.raises(OSError, match="Invalid argument"):
                ring.read(name, 0, place, size)
        kept = ring.memory[:4]
        with pytest.raises(OSError, match="Invalid argument"):
            ring.read(name, 0, 1 << 17, 1)
    # What others still look at outlives the ring.
    assert kept.sum() >= 0
    with pytest.raises(ValueError, match="closed"):
        ring.wait()


def test_a_refused_request_leaves_the_earlier_ones_queued(content):
    path, right = content
    with path.open("rb") as file, closing(opened(file)) as ring:
        name = ring.add(file)
        for tag in range(32):
            # Arithmetic in such a type would overflow.
            ring.read(name, tag * 200, tag * 200, numpy.uint8(200) if tag == 9 else 200, tag)
            if tag == 20:
                with pytest.raises(OSError, match="outside the ring's memory"):
                    ring.read(name, 0, numpy.int32(2**31 - 1), numpy.int32(2))
        with pytest.raises(BlockingIOError, match="call `wait` first"):
            ring.read(name, 0, 0, 1)
        assert sorted(ring.wait()) == [(tag, 200) for tag in range(32)]
        assert ring.memory[:6400].tobytes() == right[:6400]
    with pytest.raises(ValueError, match="closed"):
        ring.read(name, 0, 0, 1)


@pytest.mark.parametrize("target", ["memory", "part of memory", "bytearray", "matrix", "mmap"])
def test_an_array_of_reads_lands_in_any_buffer(content, target):
    """More reads than entries, some at and past the end. Outside the ring, also more bytes than it has."""
    path, right = content
    numbers = numpy.random.default_rng(1)
    offsets, sizes = numbers.integers(0, 310_000, 400), numbers.integers(0, 500, 400, numpy.int32)
    offsets[:2], sizes[:2] = (299_990, 7), (100, 9 if "memory" in target else 400_000)
    with path.open("rb") as file, closing(opened(file)) as ring:
        into = {
            "memory": None,
            "part of memory": ring.memory[1001:],
            "bytearray": bytearray(600_000),
            "matrix": numpy.zeros((1000, 150), numpy.float32),
            "mmap": mmap.mmap(-1, 600_000),
        }[target]
        ends = numpy.cumsum(sizes)
        for places in None, ends[-1] - ends:
            counts = ring.read_many(ring.add(file), array.array("q", offsets), sizes, into, places)
            got = bytes(ring.memory if into is None else into)
            starts = ends - sizes if places is None else places
            assert [got[start:][:count] for start, count in zip(starts, counts)] == [
                right[offset : offset + size] for offset, size in zip(offsets, sizes)
            ]


def test_an_array_of_reads_is_checked_before_any_starts(content, tmp_path):
    path, right = content
    (tmp_path / "other").write_bytes(b"other")
    with path.open("rb") as file, (tmp_path / "other").open("rb") as other, closing(opened(file)) as ring:
        name, into = ring.add(file), bytearray(100)
        for changes, error, message in (
            ({"places": [20, 11]}, ValueError, "reads 1 and 0 overlap"),
            ({"places": 0}, ValueError, "reads 0 and 1 overlap"),
            ({"places": [0, 91]}, ValueError, "read 1 has place 91 and size 10, which is outside the buffer of 100"),
            ({"places": [0, -10]}, ValueError, "read 1 has place -10"),
            ({"sizes": 2**62}, ValueError, "read 0 .* outside the buffer"),
            ({"sizes": [10, -1]}, ValueError, "read 1 has offset 50 and size -1"),
            ({"sizes": [10]}, ValueError, "but there are 2 offsets"),
            ({"offsets": [0, -1]}, ValueError, "read 1 has offset -1"),
            ({"offsets": [0, 2**63 - 1]}, ValueError, "read 1 has offset"),
            ({"offsets": [[0, 1]]}, ValueError, "one dimension"),
            ({"offsets": [0, 1.5]}, TypeError, "`offsets` must have integers"),
            ({"offsets": [0, 2**70]}, TypeError, "`offsets` must have integers"),
            ({"into": bytes(100)}, TypeError, "read-only"),
            ({"into": numpy.empty(100, object)}, TypeError, "Python objects"),
            ({"into": [0] * 100}, TypeError, "cannot read into a list"),
            ({"into": numpy.zeros(100)[::2]}, ValueError, "not C-contiguous"),
            ({"file": 2**40}, OSError, "read 0 failed: Bad file descriptor"),
        ):
            with pytest.raises(error, match=message):
                ring.read_many(**{"file": name, "offsets": [0, 50], "sizes": 10, "into": into, **changes})
            assert not any(into)
        ring.read(name, 0, 0, 1)
        with pytest.raises(ValueError, match="call `wait` first"):
            ring.read_many(name, [0], 1)
        ring.wait()
        assert len(ring.read_many(name, [], [])) == 0
        assert ring.read_many([ring.add(other), name], [1, 1], 10, into).tolist() == [4, 10]
        assert (into[:4], into[10:20]) == (b"ther", right[1:11])


def test_signal_handlers_run_during_an_array_of_reads(content):
    path, right = content
    with path.open("rb") as file, closing(opened(file)) as ring:
        name, into = ring.add(file), bytearray(300_000)
        previous = signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        try:
            assert ring.read_many(name, numpy.arange(0, 300_000, 1000), 1000, into).sum() == len(right)
            assert into == right

            def interrupt(*_):
                # Only while reads are in flight.
                if is_in_use(ring):
                    signal.setitimer(signal.ITIMER_REAL, 0)
                    raise ZeroDivisionError

            signal.signal(signal.SIGALRM, interrupt)
            with pytest.raises(ZeroDivisionError):
                ring.read_many(name, numpy.arange(300_000), 1, into)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
        with pytest.raises(ValueError, match="closed"):
            ring.read_many(name, [0], 1)


def test_what_is_written_through_the_shared_memory_is_in_the_file(content):
    path, right = content
    with path.open("r+b") as file, closing(opened(file)) as ring:
        name, blocks = ring.add(file), random.Random(4).sample(range(73), 30)
        ring.memory[:] = numpy.frombuffer(random.Random(5).randbytes(len(ring.memory)), numpy.uint8)
        wanted = bytearray(right)
        for tag, block in enumerate(blocks):
            ring.write(name, block * 4096, tag * 4096, 4096, tag)
            wanted[block * 4096 : (block + 1) * 4096] = ring.memory[tag * 4096 :][:4096].tobytes()
        assert sorted(ring.wait()) == [(tag, 4096) for tag in range(30)]
        assert path.read_bytes() == wanted


def test_a_fork_has_no_part_in_its_parents_ring(content):
    path, right = content
    with path.open("rb") as file:
        ring = opened(file)
        name = ring.add(file)
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            try:
                ring.read(name, 0, 0, 1)
            except PermissionError:
                del ring
                own = Ring(file)
                own.read(own.add(file), 5, 0, 10)
                own.wait()
                os._exit(0 if own.memory[:10].tobytes() == right[5:15] else 1)
            os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        ring.read(name, 7, 0, 10)
        assert ring.wait() == [(0, 10)]
        assert ring.memory[:10].tobytes() == right[7:17]


def test_samples_come_through_a_ring_where_there_is_one(tmp_path):
    samples = [random.Random(number).randbytes(1000) for number in range(3000)]
    write_records(tmp_path / "packed", samples)
    records, wanted = Records(tmp_path / "packed", cache=False), random.Random(3).sample(range(3000), 1500)
    assert records.__getitems__(wanted) == [samples[index] for index in wanted]
    with open("/proc/self/maps") as maps:
        assert ("/memfd:fs3-ring" in maps.read()) == bool(os.environ.get("FIREFLY_TEST_MOUNT"))


def test_samples_larger_than_the_ring_are_read_too(tmp_path):
    samples = [numpy.full(size, size % 251, numpy.uint8) for size in (10, 9 << 20, 3 << 20, 4 << 20, 5 << 20)]
    write_records(tmp_path / "large", samples)
    records = Records(tmp_path / "large", cache=False)
    for wanted in ([0, 1, 2], [0, 2, 3, 4]):
        assert records.__getitems__(wanted) == [samples[index].tobytes() for index in wanted]


@pytest.mark.parametrize("offset", [0, 5])
def test_an_older_change_of_a_mapping_does_not_undo_a_write(content, offset):
    path, right = content
    with path.open("r+b") as file, closing(opened(file)) as ring, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[8192:8193] = b"M"
        ring.memory[:4] = ord("R")
        ring.write(ring.add(file), 8192 + offset, 0, 4)
        assert ring.wait() == [(0, 4)]
    expected = bytearray(right)
    expected[8192:8193] = b"M"
    expected[8192 + offset : 8196 + offset] = b"RRRR"
    assert path.read_bytes() == expected


@pytest.mark.parametrize("offset", [-1, 2**64 + 2])
def test_an_offset_out_of_range_is_refused(content, offset):
    path, right = content
    with path.open("r+b") as file, closing(opened(file)) as ring:
        for request in ring.read, ring.write:
            with pytest.raises(ValueError, match="out of range"):
                request(ring.add(file), offset, 0, 4)
        assert ring.wait() == []
    assert path.read_bytes() == right


def test_a_second_thread_gets_an_error(content):
    path, right = content
    with path.open("rb") as file, closing(opened(file)) as ring, ThreadPoolExecutor(1) as pool:
        handle, into, errors = ring.add(file), bytearray(20_000), []

        def use_from_another_thread(*_):
            if is_in_use(ring):
                signal.setitimer(signal.ITIMER_REAL, 0)
                errors.append(pool.submit(ring.read_many, handle, [0], 4).exception())
                errors.append(pool.submit(ring.read, handle, 0, 0, 4).exception())

        previous = signal.signal(signal.SIGALRM, use_from_another_thread)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        try:
            assert ring.read_many(handle, numpy.arange(len(into)), 1, into).sum() == len(into)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
        assert errors and all(isinstance(error, RuntimeError) and "own ring" in str(error) for error in errors)
        assert into == right[: len(into)]
