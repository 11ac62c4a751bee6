"""The process-wide record of a failed collective, which the native backend keeps (csrc/failure.h)."""

import sys
from types import ModuleType

from ._groups import nccl_backends

__all__ = ["clear_failure", "failure"]


def _native() -> ModuleType | None:
    # It is loaded with the first group. Before that, no collective can have failed.
    return sys.modules.get(f"{__package__}._C")


def failure() -> str | None:
    """The error of the first ffreduce collective that failed in this process, or that of a broken NCCL group."""
    native = _native()
    if native and (cause := native.failure()):
        return str(cause)
    # The kernels of an aborted NCCL operation end without a result, and the stream continues.
    for group, backend in nccl_backends():
        if (error := backend.get_error().name) != "SUCCESS":
            return f"NCCL group {group.group_name!r} reports {error}"
    return None


def clear_failure() -> None:
    """Declares that this process no longer uses the outputs of a failed collective.

    A failed collective leaves its output tensors invalid, so checkpoints refuse to save after one. Call this after
    restoring or recomputing those tensors. `Checkpoints.load` calls it when it has loaded a checkpoint. Groups that
    have already raised an error stay broken.
    """
    if native := _native():
        native.clear_failure()
