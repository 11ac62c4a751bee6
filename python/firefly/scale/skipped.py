"""The finished epochs of a resumed script that has one `Run.batches` loop for each epoch.

Their loops are empty, but the code between them runs again, with the weights of the checkpoint.
"""

import atexit
import builtins
import io
import os
import shutil
import sys
import time
import traceback
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from logging import DEBUG, INFO
from typing import IO, Any

import torch.distributed as dist

from firefly._logging import get_logger

__all__ = ["Skipped"]

_log = get_logger("firefly.scale")

_ADVICE = "Add `if run.skipped: continue` directly after the run.batches loop"
# The functions that write weights, with the name of their second parameter, which is the file.
_WRITERS = ("torch", "save", "f"), ("safetensors.torch", "serialize_file", "filename")
# CLOCK_REALTIME_COARSE, from which the kernel takes the times of files. Python has no name for it.
_FILE_CLOCK = 5
_MOVERS = {os: ("remove", "unlink", "rename", "replace"), shutil: ("copy", "copy2", "copyfile", "move", "rmtree")}


class Skipped:
    """Keeps that code from replacing the files of those epochs, and from ending the run as if it had finished."""

    def __init__(self) -> None:
        self.active = False
        self._loops, self._kept = 0, set[str]()
        self._undo, self._reports = ExitStack(), dist.get_rank() == 0
        self._started = time.clock_gettime(_FILE_CLOCK)

    def begin(self) -> None:
        """Notes that a loop has ended before the epoch of its checkpoint."""
        self.active, self._loops = True, self._loops + 1
        if self._loops == 1 and self._reports:
            _log.info("the loops of finished epochs yield no batches, and `run.skipped` is true after them")
        atexit.register(self._require_caught_up)
        self._undo.callback(atexit.unregister, self._require_caught_up)
        for module, name, parameter in _WRITERS:
            self._replace(sys.modules.get(module), name, self._write, parameter)
        for owner in builtins, io:
            self._replace(owner, "open", self._open)
        for owner, names in _MOVERS.items():
            for name in names:
                self._replace(owner, name, self._move)

    def end(self) -> None:
        self.active = False
        self._undo.close()

    def keeps(self, file: Any) -> bool:
        """Returns whether a write of weights must be left out."""
        if kept := self.active and isinstance(file, str | os.PathLike):
            _log.log(DEBUG if self._kept else INFO, "not writing %s, because the weights are from a later epoch", file)
            self._kept.add(os.path.abspath(file))
        return kept

    def _write(self, write: Callable[..., Any], parameter: str, *args: Any, **kwargs: Any) -> Any:
        return None if self.keeps(args[1] if args[1:] else kwargs.get(parameter)) else write(*args, **kwargs)

    def _move(self, move: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Replaces no file. One that was not written is missing or from another epoch, so it stays where it is."""
        if args and isinstance(args[0], str | os.PathLike) and os.path.abspath(args[0]) in self._kept:
            return args[1] if args[1:] and self.keeps(args[1]) else None
        if args[1:] and self._is_existing(args[1]) and self.keeps(args[1]):
            return args[1]
        return move(*args, **kwargs)

    def _open(self, open_: Callable[..., IO[Any]], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> IO[Any]:
        """Leaves records such as `best.json` as they are, and repeats no rows in the log of an earlier attempt."""
        if not ({"w", "a"} & set(mode) and self._is_existing(file)):
            return open_(file, mode, *args, **kwargs)
        if "a" in mode and os.path.getmtime(file) >= self._started:
            return open_(file, mode, *args, **kwargs)
        self.keeps(file)
        # Unlike /dev/null, it lets a writer seek.
        stream = open_(file, mode, *args, **kwargs | {"opener": lambda *_: os.memfd_create("skipped")})
        self._undo.callback(_reconnect, weakref.ref(stream), os.path.abspath(file))
        return stream

    def _is_existing(self, file: Any) -> bool:
        """Returns whether a file exists, and the script, not the code for checkpoints, is about to change it."""
        if not (self.active and isinstance(file, str | os.PathLike) and os.path.isfile(file)):
            return False
        modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
        return not any(name.startswith("firefly.checkpoint") for name in modules)

    def _replace(self, module: Any, name: str, function: Callable[..., Any], *args: Any) -> None:
        if original := getattr(module, name, None):
            setattr(module, name, partial(function, original, *args))
            self._undo.callback(setattr, module, name, original)

    def _require_caught_up(self) -> None:
        """The later weights may reach the script's target accuracy, or it may need the batches of these epochs."""
        if self._reports and (self._loops > 1 or self._kept or hasattr(sys, "last_value")):
            _log.error(
                "the resumed script ended without training, before the epoch of its checkpoint. Finished epochs yield no "
                "batches, but the code after their loops runs again. %s. To only load the checkpoint, pass "
                "`epochs=0`",
                _ADVICE,
            )
            sys.stdout.flush()
            # An exit handler cannot change the exit code in another way.
            os._exit(1)


def _reconnect(opened: Callable[[], IO[Any] | None], file: str) -> None:
    """A log that the script keeps open gets the rows of later epochs."""
    if (stream := opened()) and not stream.closed:
        stream.flush()
        with io.FileIO(file, "a") as real:
            os.dup2(real.fileno(), stream.fileno(), inheritable=False)
