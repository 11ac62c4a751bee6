"""The clocks of garbage collection and of the training thread."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import accumulate, repeat
from operator import sub
from typing import Any

from .threads import get_ident

now = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)


def _gc_clock() -> tuple[Any, list[int]]:
    """A callback for `gc.callbacks`, and a cell with the total nanoseconds of all collections.

    The callback consists of C functions. In a Python function, the handler of a signal that arrived during the
    collection would run, and the collector would discard its KeyboardInterrupt or SystemExit.
    """
    start, total = [now()], [0]
    times = iter(now, None)
    durations = map(sub, times, map(start.__getitem__, repeat(0)))
    phases = {
        "start": property(partial(next, map(start.__setitem__, repeat(0), times))),
        "stop": property(partial(next, map(total.__setitem__, repeat(0), accumulate(durations)))),
    }
    # The collector calls `callback(phase, info)`, which reads the property with the name of the phase.
    return partial(getattr, type("Phases", (), phases)()), total


gc_callback, gc_total = _gc_clock()


class ThreadClock:
    """The CPU time and the run queue delay of the thread that creates it. Another thread can read them."""

    _file = -1

    def __init__(self) -> None:
        self._cpu_clock = time.pthread_getcpuclockid(get_ident())
        with suppress(OSError):
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._latest = self._read()

    def __del__(self, close: Callable[[int], None] = os.close) -> None:
        # At the interpreter's exit, this module's names may be gone. The program may have closed the file.
        try:
            close(self._file)
        except OSError:
            pass

    def shares(self) -> tuple[float | None, float | None]:
        """Both as shares of the time since the previous call. None if one is unknown."""
        earlier, later = self._latest, self._read()
        self._latest = later
        elapsed = max(1, later[0] - earlier[0])

        def share(start: int | None, end: int | None) -> float | None:
            return None if start is None or end is None else min(1.0, max(0, end - start) / elapsed)

        return share(earlier[1], later[1]), share(earlier[2], later[2])

    def _read(self) -> tuple[int, int | None, int | None]:
        cpu = run_queue = None
        # The thread may have ended.
        with suppress(OSError, ValueError):
            cpu = time.clock_gettime_ns(self._cpu_clock)
            _, delay, time_slices = map(int, os.pread(self._file, 80, 0).split())
            # Some kernels have the file, but count nothing.
            run_queue = delay if time_slices else None
        return now(), cpu, run_queue
