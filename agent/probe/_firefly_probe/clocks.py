"""The clocks of garbage collection and of the training thread."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import accumulate, repeat
from operator import sub
from threading import get_ident
from typing import Any

now = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)


def _gc_clock() -> tuple[Any, deque[int]]:
    """A callback for `gc.callbacks`, and a cell with the total nanoseconds of all collections.

    The callback consists of C functions. In a Python function, the handler of a signal that arrived during the
    collection would run, and the collector would discard its KeyboardInterrupt or SystemExit.
    """
    start, total = deque([now()], maxlen=1), deque([0], maxlen=1)
    times = iter(now, None)
    durations = map(sub, times, map(start.__getitem__, repeat(0)))
    phases = {
        "start": property(partial(next, map(start.append, times))),
        "stop": property(partial(next, map(total.append, accumulate(durations)))),
    }
    # The collector calls `callback(phase, info)`, which reads the property with the name of the phase.
    return partial(getattr, type("Phases", (), phases)()), total


gc_callback, gc_total = _gc_clock()


class ThreadClock:
    """The CPU time and the run queue delay of the thread that creates it."""

    def __init__(self) -> None:
        self._thread, self._file = get_ident(), -1
        with suppress(OSError):
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
            # Some kernels have the file, but count nothing.
            if os.pread(self._file, 80, 0).split()[2:] in ([], [b"0"]):
                self.close()

    def read(self) -> tuple[int, bytes | int]:
        """An unparsed reading, because this is on the path of each step."""
        return self._thread, os.pread(self._file, 80, 0) if self._file >= 0 else time.thread_time_ns()

    @staticmethod
    def difference(earlier: tuple[int, bytes | int], later: tuple[int, bytes | int]) -> tuple[int, int | None]:
        """Both times between two readings, in nanoseconds. The CPU time may lag by one timer tick."""
        (thread, start), (later_thread, end) = earlier, later
        if thread != later_thread:
            return 0, None
        if isinstance(start, bytes) and isinstance(end, bytes):
            before, after = start.split(), end.split()
            return max(0, int(after[0]) - int(before[0])), max(0, int(after[1]) - int(before[1]))
        return max(0, end - start) if isinstance(start, int) and isinstance(end, int) else 0, None

    def close(self) -> None:
        file, self._file = self._file, -1
        with suppress(OSError):
            os.close(file)
