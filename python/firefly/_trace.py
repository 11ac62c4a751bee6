"""Events of this process for its job's timeline (`ff job trace`), in the format of `types/src/trace.rs`.

Nothing is written outside a job. This module needs neither torch nor the rest of the package.
The probe in `agent/probe` includes it, so it must run on Python 3.8.
"""

from __future__ import annotations

import os
import re
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from math import isfinite, nan

__all__ = ["Curve", "Track"]

_MAGIC = 0x3163_7254_5352_4646
_HEADER = struct.Struct("<QQ48s")
_RECORD = struct.Struct("<QQQ8s32s")
_RECORDS = 8192
# A data loader may start new workers for each epoch, so the files of exited processes are limited.
_MAX_STALE_FILES = 32
# A later process must not displace the results of a trainer, so those have a limit of their own.
_MAX_STALE_RESULTS = 64
_RESULT_SUFFIX = "r"
_VALUE = "value: "
_MAX_METRIC_NAME_LENGTH = 200
_MAX_ARGUMENTS, _MAX_ARGUMENT_LENGTH = 200, 200
_SECRET_NAME = r"(token|key|secret|password|passwd|credentials?|auth|authorization)"
_SECRET = re.compile(_SECRET_NAME + "$", re.IGNORECASE)
# Everything after such a name within an argument, and the user and the query of a URL.
_SECRET_TAIL = re.compile(rf"""({_SECRET_NAME}["']?\s*[=:]|://[^?]*\?).*""", re.IGNORECASE | re.DOTALL)
_URL_USER = re.compile(r"://[^/@]*@")
# A shorter value of a variable that only looks secret is a setting.
_MIN_GUESSED_LENGTH = 12
_numbers = count()


def now() -> int:
    """Nanoseconds of the clock that all processes of the machine share."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Track:
    """A timeline track with events of one kind. A forked process gets its own file."""

    def __init__(self, name: str) -> None:
        self._name, self._pid, self._file, self._count = name, 0, -1, 0
        self._path = ""

    def ended(self, name: str, begin: int, size: int = 0) -> None:
        """Records an event that started at `begin` (from `now()`), moved `size` bytes and ends now."""
        self.record(name, begin, now(), size)

    def record(self, name: str, begin: int, end: int, size: int = 0) -> None:
        """Records an event that has ended earlier."""
        self._write([(begin, max(0, end - begin), struct.pack("<Q", size), name)])

    def record_all(self, events: Sequence[tuple[str, int, int]]) -> None:
        """Records several events, each with its name, start and end, in one system call."""
        if events:
            self._write([(begin, max(0, end - begin), b"", name) for name, begin, end in events])

    def sample(self, number: float, at: int, step: int = -1) -> None:
        """Records the value of a metric at a time, and at a step unless that is -1."""
        self._write([(at, step + 1, struct.pack("<d", number), "")])

    def summarize(self, numbers: dict[str, tuple[float, int]], at: int) -> None:
        """Appends named values with their steps, which the next events overwrite."""
        self._write([(at, step + 1, struct.pack("<d", number), name) for name, (number, step) in numbers.items()])
        self._count -= len(numbers)

    def discard(self) -> None:
        """Removes the events that this process has recorded."""
        if self._pid == os.getpid() and self._file >= 0:
            file, self._file = self._file, -1
            with suppress(OSError):
                os.close(file)
                os.unlink(self._path)

    def _write(self, events: Sequence[tuple[int, int, bytes, str]]) -> None:
        if self._pid != os.getpid():
            self._open()
        if self._file < 0:
            return
        first, self._count = self._count, self._count + len(events)
        records = [
            _RECORD.pack(number, begin, duration, size, _truncate(name, 32))
            for number, (begin, duration, size, name) in enumerate(events, first + 1)
        ]
        slot = first % _RECORDS
        try:
            while records:
                os.pwrite(self._file, b"".join(records[: _RECORDS - slot]), _HEADER.size + _RECORD.size * slot)
                records, slot = records[_RECORDS - slot :], 0
        except OSError:  # the disk is full; tracing must not fail the job
            self._file = -1

    @contextmanager
    def during(self, name: str, size: int = 0) -> Iterator[None]:
        """Records the enclosed code as an event."""
        begin = now()
        try:
            yield
        finally:
            self.ended(name, begin, size)

    def _open(self) -> None:
        self._pid, self._file, self._count = os.getpid(), -1, 0
        folder = os.environ.get("FIREFLY_TRACE")
        if not folder:
            return
        suffix = _RESULT_SUFFIX if self._name.startswith((_VALUE, "arguments")) else ""
        path = self._path = os.path.join(folder, f"{self._pid}.p{next(_numbers)}{suffix}")
        try:
            self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            os.pwrite(self._file, _HEADER.pack(_MAGIC, self._pid, _truncate(self._name, 48)), 0)
            if self._name.startswith(_VALUE) and _truncate(self._name, 48).decode() != self._name:
                name = self._name[len(_VALUE) :][:_MAX_METRIC_NAME_LENGTH]
                self._write([(0, 0, struct.pack("<d", nan), piece) for piece in pieces(name)])
            _remove_stale(folder)
        except FileNotFoundError:  # another process removed the file first
            pass
        except OSError:
            self._file = -1


class Curve:
    """A metric that a program reports repeatedly. The resolution falls as the run gets longer."""

    def __init__(self, name: str) -> None:
        self._track = Track(_VALUE + name)
        self._first = self._last = 0
        self._sum, self._count, self._all = 0.0, 0, 0
        # Each is a value and its step.
        self._min = self._max = self._latest = (nan, -1)
        self._is_averaged = False

    def add(self, number: float, at: int = 0, step: int = -1) -> None:
        """Reports the value at a time from `now()`, by default the current one. The step -1 is unknown."""
        at = at or now()
        self._first = self._first or at
        self._sum, self._count = self._sum + number, self._count + 1
        self._latest, self._all = (number, step), self._all + 1
        if isfinite(number):
            # A comparison with the initial NaN is false.
            self._min = self._min if self._min[0] <= number else self._latest
            self._max = self._max if self._max[0] >= number else self._latest
        # This keeps a month below 3,000 points.
        if at - self._last >= (at - self._first) // 200:
            self._track.sample(self._sum / self._count, at, step)
            self._last, self._sum, self._count = at, 0.0, 0
        else:
            self._is_averaged = True

    def summarize(self) -> None:
        """Records the exact extremes and the last value, unless the points show them."""
        # An agent may omit points of a longer track.
        if self._is_averaged or self._all > 200:
            self._track.summarize({"min": self._min, "max": self._max, "last": self._latest}, self._last)

    def discard(self) -> None:
        """Removes the metric."""
        self._track.discard()


def pieces(text: str) -> list[str]:
    """Splits a text into the names of consecutive events."""
    size = 32 if text.isascii() else 8
    return [text[start : start + size] for start in range(0, len(text), size)]


def record_arguments() -> None:
    """The jobs of an array have one command, so only their processes know how they differ."""
    # The arguments of a Ray worker are Ray's internal options, which say nothing about the user's run.
    if sys.argv and str(sys.argv[0]).endswith("/ray/_private/workers/default_worker.py"):
        return
    names = os.environ.get("FIREFLY_SECRET_ENV", "").split(",")
    variables = dict(os.environ)
    names += [name for name in variables if _SECRET.search(name) and len(variables[name]) >= _MIN_GUESSED_LENGTH]
    secrets = [line for name in names for line in variables.get(name, "").splitlines() if line]
    track, time, previous = Track("arguments"), now(), ""
    for index, word in enumerate(map(str, sys.argv[:_MAX_ARGUMENTS])):
        follows_option = previous.startswith("-") and _SECRET.search(previous) and not word.startswith("--")
        if follows_option or any(secret in word for secret in secrets):
            text = "***"
        else:
            text = _URL_USER.sub("://***@", word)[:_MAX_ARGUMENT_LENGTH] if index else os.path.basename(word)
            text = _SECRET_TAIL.sub(r"\1***", text)
        previous = "" if "=" in word else word
        # The reader of a trace drops control characters.
        text = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
        for piece in pieces(text):
            track.record(piece, time, time, index)


def _remove_stale(folder: str) -> None:
    """Removes the oldest files of processes that have ended, if there are many."""
    left = [entry for entry in os.scandir(folder) if not os.path.exists(f"/proc/{entry.name.split('.')[0]}")]
    left.sort(key=lambda entry: entry.stat().st_mtime)
    for is_result, limit in ((False, _MAX_STALE_FILES), (True, _MAX_STALE_RESULTS)):
        for entry in [entry for entry in left if entry.name.endswith(_RESULT_SUFFIX) == is_result][:-limit]:
            os.unlink(entry)


def _truncate(name: str, size: int) -> bytes:
    return name.encode(errors="replace")[:size].decode(errors="ignore").encode()
