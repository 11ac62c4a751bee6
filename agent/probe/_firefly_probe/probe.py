"""The probe's life cycle in a process: start, fork, errors of its own, and exit."""

from __future__ import annotations

import gc
import os
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .clocks import gc_callback, now
from .status import StatusFile
from .threads import get_ident

if TYPE_CHECKING:
    from .monitor import Monitor
    from .trainer import Trainer

_ENTRY_POINTS = ("<module>", "_run_module_as_main")


class Probe:
    def __init__(self) -> None:
        # None while the probe is off.
        self.trainer: Trainer | None = None
        self._file: StatusFile | None = None
        self._monitor: Monitor | None = None
        self._has_failure = False
        self._inherited: list[object] = []

    def turn_on(self, thread: int | None) -> None:
        from .trainer import Trainer

        self.trainer = Trainer(self._begin_reporting, thread)

    def _begin_reporting(self, trainer: Trainer) -> None:
        from torch.utils.data import get_worker_info

        from .monitor import Monitor

        if get_worker_info() is not None:
            self.trainer = None
            return
        trainer.file = self._status_file()
        trainer.publish()
        if gc_callback not in gc.callbacks:
            gc.callbacks.append(gc_callback)
        self._monitor = Monitor(trainer, trainer.file, self.fail, self.record_uncaught)

    def _status_file(self) -> StatusFile:
        if self._file is None:
            self._file = StatusFile()
        return self._file

    def restart_in_child(self) -> None:
        # The destructors of the parent's CUDA events must not run in a forked process.
        self._inherited.append(self.trainer)
        self._file, self._monitor, self._has_failure = None, None, False
        if self.trainer:
            self.turn_on(get_ident())

    def fail(self, error: Exception) -> None:
        """Handles an exception in the probe's code. One from a signal handler belongs to the program."""
        handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
        place, entry = "", error.__traceback__
        while entry:
            code = entry.tb_frame.f_code
            if code in handlers or code.co_name == "_run_deferred_handler":
                raise error
            if os.path.dirname(code.co_filename) == os.path.dirname(__file__):
                place = f" at {os.path.basename(code.co_filename)}:{entry.tb_lineno}"
            entry = entry.tb_next
        self.turn_off(f"{type(error).__name__}{place}: {str(error)[:300]}")

    def turn_off(self, reason: str) -> None:
        self._inherited.append(self.trainer)
        self.trainer = None
        if self._monitor:
            self._monitor.stop()
        with suppress(ValueError):
            gc.callbacks.remove(gc_callback)
        with suppress(Exception):
            self._status_file().write_detail("groups", None)
            self._status_file().write_detail("error", reason)
            return
        with suppress(Exception):
            print(f"firefly: the probe is off: {reason}; the job continues without it", file=sys.stderr)

    def record_failure(self, error: BaseException | None) -> None:
        """Records the first uncaught exception, even if the probe is off: a device error reaches the probe first."""
        is_interactive = hasattr(sys, "ps1")
        if self._has_failure or is_interactive or not isinstance(error, Exception):
            return
        self._has_failure, time, trainer = True, now(), self.trainer
        try:
            from .failure import describe

            step = (trainer.resumed_step or 0) + trainer.steps if trainer and trainer.is_training else None
            self._status_file().write_detail("failure", {"at_ns": time, "step": step, **describe(error)})
            if trainer:
                trainer.file = self._file
                trainer.publish()
        except Exception as own:  # noqa: BLE001 - the program's exception must be the one that is printed
            self.turn_off(f"cannot record the program's exception: {type(own).__name__}")

    def record_uncaught(self) -> None:
        # The interpreter's traceback starts at the outermost frame, unlike one that pytest or a debugger has stored.
        frame = getattr(getattr(sys, "last_traceback", None), "tb_frame", None)
        if frame and frame.f_back is None and frame.f_code.co_name in _ENTRY_POINTS:
            self.record_failure(getattr(sys, "last_value", None))

    def finish(self) -> None:
        if self._monitor:
            self._monitor.stop()
        try:
            if self.trainer:
                self.trainer.finish()
        except Exception as error:  # noqa: BLE001 - the exit must not change
            self.fail(error)


def _code_of(handler: Any) -> Any:
    """The code of a function, method, partial function or callable object."""
    handler = getattr(handler, "func", handler)
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)


probe = Probe()
