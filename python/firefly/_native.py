"""The loader of the bundled Rust library (python/native), whose functions run without the GIL."""

import importlib
import os
import sys
from functools import cache
from types import ModuleType

__all__ = ["library", "threads"]


@cache
def library() -> ModuleType:
    """Imports the library on first use, because most of the package works without it."""
    # The library would crash such an interpreter, whose objects have another layout.
    if "t" in sys.abiflags:
        raise ImportError("cannot load libffcheckpoint.so in a free-threaded Python: use a standard build")
    try:
        return importlib.import_module("firefly.libffcheckpoint")
    except ModuleNotFoundError:
        raise ImportError(
            "firefly was installed without libffcheckpoint.so; build it with"
            " `cargo build --release -p firefly-checkpoint` and reinstall the package"
        ) from None


def threads() -> int:
    """The number of threads for copies and checksums. The ranks of a node share its cores."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min(8, cores // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))))
