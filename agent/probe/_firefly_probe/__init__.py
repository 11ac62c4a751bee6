"""Firefly's probe, which observes a PyTorch program from inside its process. docs/probe.md describes it.

It runs in the job's own Python, so it may use only torch 2.4 and the standard library of Python 3.8.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from typing import Any

from .probe import probe
from .threads import MAIN_THREAD

OLDEST_TORCH = (2, 4)


def activate(watcher: Any) -> None:
    """Installs the hooks in the modules that are loaded, and has `watcher` report the import of the others."""
    try:
        version = sys.modules["torch"].__version__
        if tuple(int(part) for part in version.split(".")[:2]) < OLDEST_TORCH:
            probe.turn_off(f"torch {version} is not supported; use torch 2.4 or newer")
            return
        from . import hooks, patching

        probe.turn_on(MAIN_THREAD)
        os.register_at_fork(after_in_child=probe.restart_in_child)
        atexit.register(probe.finish)
        # This runs before the interpreter waits for other threads. Libraries would notice a changed `sys.excepthook`.
        getattr(threading, "_register_atexit", atexit.register)(probe.record_uncaught)
        patching.install(hooks.HOOKS, watcher)
    except Exception as error:  # noqa: BLE001 - the program must run without the probe
        probe.fail(error)
