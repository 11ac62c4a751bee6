"""The process-wide record of a failed collective, which the native backend and libffnccl.so keep."""

import contextlib
import ctypes
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import cast

from ._groups import nccl_backends

__all__ = ["backend_failure", "clear_failure", "failure", "outputs_unlocked"]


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


def backend_failure() -> str | None:
    """The error of the backend's first failed collective."""
    native = _native()
    return cast("str | None", native and native.failure())


def failure() -> str | None:
    """The error of the first ffreduce collective that failed in this process, or that of a broken NCCL group."""
    if cause := backend_failure():
        return cause
    if text := _preloaded("ffnccl_failure", ctypes.c_char_p):
        return text.decode(errors="replace")
    # The kernels of an aborted NCCL operation end without a result, and the stream continues.
    for group, backend in nccl_backends():
        if (error := backend.get_error().name) != "SUCCESS":
            return f"NCCL group {group.group_name!r} reports {error}"
    return None


@contextlib.contextmanager
def outputs_unlocked() -> Iterator[None]:
    """Allows writes to the outputs of failed collectives. They are locked again unless the failure was cleared."""
    if native := _native():
        native.set_outputs_locked(False)
    try:
        yield
    finally:
        if native:
            native.set_outputs_locked(True)


def clear_failure() -> None:
    """Declares that this process will restore, recompute or discard the outputs of a failed collective.

    Until then, any use of those tensors raises an error, and checkpoints refuse to save. `Checkpoints.load` calls this
    when it has loaded a checkpoint. Groups that have already raised an error stay broken.
    """
    if native := _native():
        native.clear_failure()
    _preloaded("ffnccl_clear_failure", None)
