"""The finished epochs of a resumed script that has one `Run.batches` loop for each epoch.

Their loops are empty, but the code between them runs again, with the weights of the checkpoint.
"""

import atexit
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch.distributed as dist

from firefly._logging import get_logger

__all__ = ["Skipped"]

_log = get_logger("firefly.scale")

_ADVICE = "Add `if run.skipped: continue` directly after the run.batches loop"
# The functions that write weights, with the name of their second parameter, which is the file.
_WRITERS = ("torch", "save", "f"), ("safetensors.torch", "serialize_file", "filename")


class Skipped:
    """Keeps that code from replacing the files of those epochs, and from ending the run as if it had finished."""

    def __init__(self) -> None:
        self.active = False
        self._loops, self._has_kept_file = 0, False
        self._undo, self._reports = ExitStack(), dist.get_rank() == 0

    def begin(self) -> None:
        """Notes that a loop has ended before the epoch of its checkpoint."""
        self.active, self._loops = True, self._loops + 1
        if self._loops == 1 and self._reports:
            _log.info("the loops of finished epochs yield no batches, and `run.skipped` is true after them")
        atexit.register(self._require_caught_up)
        self._undo.callback(atexit.unregister, self._require_caught_up)
        for module, name, parameter in _WRITERS:
            if write := getattr(sys.modules.get(module), name, None):
                setattr(sys.modules[module], name, partial(self._write, write, parameter))
                self._undo.callback(setattr, sys.modules[module], name, write)

    def end(self) -> None:
        self.active = False
        self._undo.close()

    def keeps(self, file: Any) -> bool:
        """Returns whether a write of weights must be left out."""
        if kept := self.active and isinstance(file, str | os.PathLike):
            self._has_kept_file = True
            _log.warning("not writing %s, because the weights are from a later epoch. %s", file, _ADVICE)
        return kept

    def _write(self, write: Callable[..., Any], parameter: str, *args: Any, **kwargs: Any) -> Any:
        return None if self.keeps(args[1] if args[1:] else kwargs.get(parameter)) else write(*args, **kwargs)

    def _require_caught_up(self) -> None:
        """Early stopping sees no improvement in these epochs, and an average of their losses divides by zero."""
        if self._reports and (self._loops > 1 or self._has_kept_file or hasattr(sys, "last_value")):
            _log.error(
                "the resumed script ended without training, before the epoch of its checkpoint. Finished epochs yield no "
                "batches, but the code after their loops runs again. %s. To only load the checkpoint, pass "
                "`epochs=0`",
                _ADVICE,
            )
            sys.stdout.flush()
            # An exit handler cannot change the exit code in another way.
            os._exit(1)
