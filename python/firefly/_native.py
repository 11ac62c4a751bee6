"""The bundled Rust library (python/native), whose functions run without the GIL."""

import os

from firefly_fs3._client import library

__all__ = ["library", "threads"]


def threads() -> int:
    """The number of threads for copies and checksums. The ranks of a node share its cores."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min(8, cores // int(os.environ.get("LOCAL_WORLD_SIZE", "1"))))
