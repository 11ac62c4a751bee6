"""A background thread that writes the samples, and reports on the training thread while that is blocked."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from operator import methodcaller
from signal import getsignal
from types import FrameType
from typing import Any

from .clocks import now
from .sample import COLLECTIVE
from .status import StatusFile
from .threads import Lock, start_new_thread
from .trainer import Trainer

_INTERVAL_SECONDS = 0.5
# The times without progress after which the monitor reads the stack, and the process groups.
_STACK_DELAY_NS = 1_000_000_000
_GROUPS_DELAY_NS = 2_000_000_000
_STOP_TIMEOUT_SECONDS = 1.0


class Monitor:
    def __init__(
        self, trainer: Trainer, file: StatusFile, on_error: Callable[[Exception], None], on_poll: Callable[[], None]
    ) -> None:
        self._trainer, self._file, self._on_error, self._on_poll = trainer, file, on_error, on_poll
        self._marker_prefix, self._marker = os.path.join(os.environ["FIREFLY_TRACE"], f"{os.getpid()}.unhandled-"), ""
        self._is_stopped = False
        self._busy = Lock()
        self._progress = self._groups_time = self._position_time = 0
        self._position: list[tuple[int, int]] | None = None
        self._completed: int | None = None
        # Unlike a `threading.Thread`, this one is invisible to programs that list or join all threads.
        start_new_thread(self._run, ())

    def stop(self) -> None:
        """A thread that is inside torch when the interpreter exits can abort the process."""
        self._is_stopped = True
        if self._busy.acquire(timeout=_STOP_TIMEOUT_SECONDS):
            self._busy.release()

    def _run(self) -> None:
        try:
            # A signal must interrupt a system call of the program's threads.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            # The program may replace `time.sleep`.
            timer = Lock()
            timer.acquire()
            while not timer.acquire(timeout=_INTERVAL_SECONDS):
                with self._busy:
                    if self._is_stopped:
                        return
                    self._poll()
        except Exception as error:  # noqa: BLE001 - the program must run without the probe
            self._on_error(error)

    def _poll(self) -> None:
        trainer, time = self._trainer, now()
        if trainer.last_progress != self._progress:
            self._progress, self._position, self._completed = trainer.last_progress, None, None
            self._file.write_detail("groups", None)
        if time - self._progress >= _STACK_DELAY_NS:
            self._look_for_forward_passes(time)
        if time - max(self._progress, self._groups_time) >= _GROUPS_DELAY_NS and trainer.world_size > 1:
            self._report_groups(time)
        trainer.flush()
        self._mark_unhandled_signal()
        self._on_poll()

    def _mark_unhandled_signal(self) -> None:
        """The kernel also shows the handlers of native libraries, but only the program's own can save a checkpoint."""
        unhandled = [number for number in (signal.SIGTERM, signal.SIGUSR1) if not callable(getsignal(number))]
        marker = f"{self._marker_prefix}{unhandled[0]:d}" if len(unhandled) == 1 else ""
        if marker != self._marker:
            with suppress(OSError):
                os.unlink(self._marker)
            with suppress(OSError):
                os.mknod(marker)
            self._marker = marker

    def _note_progress(self, time: int) -> None:
        if self._trainer.last_progress == self._progress < time:
            self._trainer.last_progress = self._progress = time
            self._file.write_detail("groups", None)

    def _look_for_forward_passes(self, time: int) -> None:
        """A change among the module calls on the stack is progress. A module hook would change compiled graphs."""
        stack = _stack_of(self._trainer.thread)
        calls = [depth for depth, frame in enumerate(stack) if frame.f_code.co_name == "_call_impl"]
        # A loop within one module's `forward` may be a hang, so the frames below the last call are left out.
        position = [(id(frame), frame.f_lasti) for frame in stack[: calls[-1] + 1]] if calls else []
        if self._position is not None and position != self._position:
            self._note_progress(self._position_time)
        self._position, self._position_time = position, time

    def _report_groups(self, time: int) -> None:
        from . import failure, groups

        location = ""
        if self._trainer.phase == COLLECTIVE:
            stack = _stack_of(self._trainer.thread)
            location = failure.user_line([(f.f_code.co_filename, f.f_lineno, f.f_code.co_name) for f in stack])
            del stack
        progress = groups.progress(self._trainer.thread, location)
        completed = sum(group["completed"] for group in progress)
        if self._completed is not None and completed > self._completed:
            self._note_progress(self._groups_time)
        self._file.write_detail("groups", progress)
        self._completed, self._groups_time = completed, time


def _stack_of(thread: int | None) -> list[FrameType]:
    """The frames of a thread, from the outermost.

    A garbage collection inside `sys._current_frames` can deadlock Python 3.11. So the collector is disabled for
    the call. All calls are made from C, so that no other thread can run and see or change that setting.
    """
    call = methodcaller("__call__")
    plans: Any = {True: (gc.disable, sys._current_frames, gc.enable), False: (sys._current_frames,)}
    results = list(map(call, chain.from_iterable(map(plans.get, map(call, [gc.isenabled])))))
    # The result contains this function's frame. A cycle through it would keep the program's tensors alive.
    frames = results.pop(len(results) // 2)
    frame, stack = frames.get(thread), []
    frames.clear()
    while frame:
        stack.append(frame)
        frame = frame.f_back
    return stack[::-1]
