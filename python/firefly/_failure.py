"""The process-wide record of a failed collective, which the native backend and libffnccl.so keep."""

import ctypes
import sys
from types import ModuleType
from typing import cast

from ._groups import nccl_backends

__all__ = ["clear_failure", "failure"]


def _native() -> ModuleType | None:
    # It is loaded with the first group. Before that, no collective can have failed.
    return sys.modules.get(f"{__package__}._C")


def _preloaded(name: str, result: type[ctypes.c_char_p] | None) -> bytes | None:
    """Calls a function of libffnccl.so, if that is preloaded."""
    function = getattr(ctypes.CDLL(None), name, None)
    if function is None:
        return None
    function.restype = result
    return cast("bytes | None", function())


def failure() -> str | None:
    """The error of the first ffreduce collective that failed in this process, or that of a broken NCCL group."""
    native = _native()
    if native and (cause := native.failure()):
        return str(cause)
    if text := _preloaded("ffnccl_failure", ctypes.c_char_p):
        return text.decode(errors="replace")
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
    _preloaded("ffnccl_clear_failure", None)
