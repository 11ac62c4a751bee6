"""The clocks of garbage collection and of the training thread."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import accumulate, repeat
from operator import sub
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
        self._file = -1
        with suppress(OSError):
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._cpu, self._delay = 0, -1
        self.lap()

    def lap(self) -> tuple[int, int | None]:
        """Both times since the previous call, in nanoseconds. Some kernels do not count the delay."""
        cpu, delay = self._cpu, self._delay
        self._cpu = time.thread_time_ns()
        try:
            running, waiting, _ = os.pread(self._file, 80, 0).split()
            self._delay = -1 if running == b"0" else int(waiting)
        except (OSError, ValueError):
            self._delay = -1
        return self._cpu - cpu, self._delay - delay if 0 <= delay <= self._delay else None

    def close(self) -> None:
        with suppress(OSError):
            os.close(self._file)
