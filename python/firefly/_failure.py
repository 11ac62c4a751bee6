"""The process-wide record of a failed collective, which the native backend keeps (csrc/failure.h)."""

import sys
from types import ModuleType

__all__ = ["clear_failure", "failure"]


def _backend() -> ModuleType | None:
    # It is loaded with the first group. Before that, no collective can have failed.
    return sys.modules.get(f"{__package__}._C")


def failure() -> str | None:
    """The error of the first ffreduce collective that failed in this process, if any."""
    backend = _backend()
    return backend.failure() if backend else None


def clear_failure() -> None:
    """Declares that this process no longer uses the outputs of a failed collective.

    A failed collective leaves its output tensors invalid, so checkpoints refuse to save after one. Call this after
    restoring or recomputing those tensors. `Checkpoints.load` calls it when it has loaded a checkpoint. Groups that
    have already raised an error stay broken.
    """
    if backend := _backend():
        backend.clear_failure()
