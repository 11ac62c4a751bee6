"""Programs that map one file on two nodes: mappings.py NAME HERE THERE.

A program fails if it sees a wrong result.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import random
import sqlite3
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor

PAGE = mmap.PAGESIZE


def create(path, content):
    with open(path, "wb") as file:
        file.write(content)


def read(path):
    with open(path, "rb") as file:
        return file.read()


def mapped(path):
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def eventually(condition, what):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.01)


def in_parallel(work, *arguments):
    with ThreadPoolExecutor(len(arguments)) as pool:
        for future in [pool.submit(work, *argument) for argument in arguments]:
            future.result()


def different_bytes(here, there):
    """Alternating rows of several widths, in an inline file and in one of several chunks."""
    generator = random.Random(1)
    for row, size in ((1, 3 * PAGE + 5), (3072, 300_000), (100_003, 5_000_000)):
        old, new = generator.randbytes(size), generator.randbytes(size)
        create(f"{here}/{row}", old)
        maps = [mapped(f"{directory}/{row}") for directory in (here, there)]
        for nth, at in enumerate(range(0, size, row)):
            maps[nth % 2][at : at + row] = new[at : at + row]
        in_parallel(lambda each: (each.flush(), each.close()), *zip(maps))
        assert read(f"{here}/{row}") == read(f"{there}/{row}") == new, f"rows of {row} bytes"


def second_writer(here, there):
    """The pages were read and changed while this node was the only writer."""
    create(f"{here}/file", bytes(64 * PAGE))
    first, expected = mapped(f"{here}/file"), bytearray(64 * PAGE)
    for at in range(0, len(expected), PAGE):
        first[at] = expected[at] = 1
    with open(f"{there}/file", "r+b", buffering=0) as file:
        file.truncate(len(expected))
        for at in range(1, len(expected), PAGE):
            os.pwrite(file.fileno(), b"\2", at)
            expected[at] = 2
    for at in range(2, len(expected), PAGE):
        first[at] = expected[at] = 3
    first.close()
    assert read(f"{there}/file") == expected


def replaced_contents(here, there):
    """Dirty pages neither extend a truncated file nor overwrite its new contents."""
    create(f"{here}/file", b"o" * 8 * PAGE)
    old = mapped(f"{here}/file")
    old[0] = old[7 * PAGE] = 1
    create(f"{there}/file", b"new")
    old.flush()
    old.close()
    assert read(f"{there}/file") == b"new"


def truncation_by_path(here, there):
    """Dirty pages do not bring back what a truncation without an open file has removed."""
    create(f"{here}/file", b"o" * 8 * PAGE)
    with mapped(f"{here}/file") as old:
        old[::PAGE] = b"n" * 8
        for length in 0, 8 * PAGE:
            os.truncate(f"{there}/file", length)
        old.flush()
    assert read(f"{there}/file") == bytes(8 * PAGE)


def turns_with_a_sync(here, there):
    """Each turn writes values that the second node's pages still have from before the last one."""
    size = 2 << 20
    create(f"{here}/file", bytes(size))
    with mapped(f"{here}/file") as first, mapped(f"{there}/file") as second, open(f"{here}/file", "r+b", 0) as file:
        for turn in range(4):
            assert second[:] == bytes(size)
            if turn % 2:
                first[:] = b"\1" * size
                first.flush()
            else:
                os.pwrite(file.fileno(), b"\1" * size, 0)
                os.fsync(file.fileno())
            second[:] = bytes(size)
            second.flush()
            assert os.pread(file.fileno(), size, 0) == bytes(size), f"turn {turn}"


def same_bytes(here, there):
    """Nodes that change the same byte without a lock get an error."""
    create(f"{here}/file", bytes(PAGE))
    with open(f"{there}/file", "r+b", buffering=0) as file:
        for _ in range(20):
            os.pwrite(file.fileno(), b"\0", 0)
            with mapped(f"{here}/file") as page:
                page[0] = 1
                os.pwrite(file.fileno(), b"\2", 0)
                try:
                    page.flush()
                except OSError as error:
                    assert error.errno == errno.EIO, error
                    return
                # The page was stored between the two writes.
                assert os.pread(file.fileno(), 1, 0) == b"\2"
    raise AssertionError("no conflict was reported")


def counter_under_a_lock(here, there):
    create(f"{here}/counter", bytes(8))

    def count(directory):
        with open(f"{directory}/counter", "r+b") as file, mmap.mmap(file.fileno(), 0) as counter:
            for _ in range(30):
                fcntl.lockf(file, fcntl.LOCK_EX)
                counter[:] = struct.pack("Q", struct.unpack("Q", counter[:])[0] + 100)
                fcntl.lockf(file, fcntl.LOCK_UN)
            counter.flush()

    in_parallel(count, [here], [there])
    assert struct.unpack("Q", read(f"{here}/counter")) == (6000,)


def readers(here, there):
    """A mapping and sendfile see synced writes without any other call."""
    for name in ("mapped", "sent"):
        create(f"{there}/{name}", b"a" * PAGE)
    with open(f"{here}/mapped", "rb") as file:
        view = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    source, (output, sink) = os.open(f"{here}/sent", os.O_RDONLY), os.pipe()
    writers = [os.open(f"{there}/{name}", os.O_WRONLY) for name in ("mapped", "sent")]

    def sent(offset):
        return os.sendfile(sink, source, offset, 1) and os.read(output, 1)

    assert view[:1] == sent(0) == b"a"
    for nth, value in enumerate((b"b", b"c")):
        for writer in writers:
            os.pwrite(writer, value * (nth + 2) * PAGE, 0)
            os.fsync(writer)
        eventually(lambda value=value: view[:1] == value, "the mapping is outdated")
        eventually(lambda at=(nth + 1) * PAGE, value=value: sent(0) == sent(at) == value, "sendfile is outdated")


def sqlite_wal(here, there):
    """The second node is refused while the first has the database open, and admitted afterwards."""

    def connect(directory):
        return contextlib.closing(sqlite3.connect(f"{directory}/db", isolation_level=None))

    with connect(here) as first, connect(here) as neighbour:
        first.execute("pragma journal_mode=wal")
        first.execute("create table t(n)")
        neighbour.execute("insert into t values (1)")
        try:
            with connect(there) as second:
                second.execute("insert into t values (2)")
        except sqlite3.OperationalError:
            first.execute("insert into t values (3)")
        else:
            raise AssertionError("the second node was admitted")
    with connect(there) as second:
        assert second.execute("select n from t").fetchall() == [(1,), (3,)]


def process_shared_mutex(here, there):
    """LMDB's order: the first user maps the file under a write lock on its first byte, and then shares that."""
    create(f"{here}/table", bytes(PAGE))
    with open(f"{here}/table", "r+b") as first, open(f"{there}/table", "r+b") as second:
        fcntl.lockf(first, fcntl.LOCK_EX, 1)
        memory = mmap.mmap(first.fileno(), 0)
        memory[0] = 1
        fcntl.lockf(first, fcntl.LOCK_SH, 1)
        try:
            fcntl.lockf(second, fcntl.LOCK_SH, 1)
        except OSError as error:
            assert error.errno == errno.EBUSY, error
        else:
            raise AssertionError("the second node was admitted")
        memory.close()
        fcntl.lockf(second, fcntl.LOCK_SH, 1)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
