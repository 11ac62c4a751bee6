"""Data sets and checkpoints under resource limits. tests/tests/all/ulimits.rs has the commands and the mount."""

import errno
import multiprocessing
import os
import resource
from collections.abc import Callable
from pathlib import Path

import pytest
from firefly.checkpoint.memory import Memory, SharedFile
from firefly.data import Records, write_records

PARTS = 150


def under_limit(limit: int, values: tuple[int, int], work: Callable[[], object]) -> None:
    """Runs `work` in a child, because a hard limit cannot be raised again."""

    def run() -> None:
        resource.setrlimit(limit, values)
        work()

    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    child.join()
    assert child.exitcode == 0


def fails(number: int, text: str, work: Callable[[], object]) -> None:
    with pytest.raises(OSError, match=text) as raised:
        work()
    assert raised.value.errno == number


def test_many_parts_leave_descriptors_to_the_loader(tmp_path: Path) -> None:
    for part in range(PARTS):
        write_records(tmp_path, [b"%d" % part], part=part, parts=PARTS)

    def load() -> None:
        records = Records(tmp_path, int, cache=False)
        for _ in range(20):
            os.pipe()
        assert list(records.read(range(PARTS))) == list(range(PARTS))

    used = len(os.listdir("/proc/self/fd"))
    under_limit(resource.RLIMIT_NOFILE, (used + 100, used + 800), load)
    under_limit(resource.RLIMIT_NOFILE, (used + 256, used + 256), load)
    under_limit(resource.RLIMIT_NOFILE, (used + 170, used + 170), lambda: fails(errno.EMFILE, "ulimit -n", load))


def test_errors_name_the_limit(tmp_path: Path) -> None:
    def write() -> None:
        fails(errno.EFBIG, "ulimit -f", lambda: write_records(tmp_path / "packed", [bytes(2 << 20)]))
        fails(errno.EFBIG, "ulimit -f", lambda: SharedFile(str(tmp_path / "shared")).reserve(2 << 20))

    def allocate() -> None:
        fails(errno.ENOMEM, "ulimit -v", lambda: Memory().reserve(1 << 40))

    under_limit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20), write)
    under_limit(resource.RLIMIT_AS, (1 << 39, 1 << 39), allocate)
