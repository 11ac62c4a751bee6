"""Makes the ranks of Transformers' `enable_jit_checkpoint` save the same step.

At SIGTERM, Transformers starts a timer in each rank. Each rank then saves at its own next callback, so the parts of the
checkpoint may belong to different steps. Here the first rank that ends a step decides for all, through the process
group's store. Nothing is sent before the signal.
"""

from __future__ import annotations

import sys
import time
from typing import Any

from .patching import Hook
from .probe import probe
from .trainer import Trainer


class Signal(Hook):
    """`CheckpointManager._sigterm_handler`."""

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        manager, dist = args[0], sys.modules["torch.distributed"]
        if hasattr(manager, "firefly_due") or not (dist.is_available() and dist.is_initialized()):
            return
        if dist.get_world_size() > 1:
            enable = manager._enable_checkpoint
            manager.firefly_due = time.monotonic() + manager.kill_wait
            # The timer calls this. It has an effect only if the probe has turned itself off.
            manager._enable_checkpoint = lambda: probe.trainer is None and enable()


class StepEnd(Hook):
    """`JITCheckpointCallback.on_step_end`."""

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        manager = args[0].jit_manager
        if not hasattr(manager, "firefly_due"):
            return
        # Transformers' own delay gives every rank time to get the signal.
        vote = "save" if time.monotonic() >= manager.firefly_due else "train"
        key = f"firefly/jit-checkpoint/{manager.trainer.state.global_step}"
        try:
            store = sys.modules["torch.distributed.distributed_c10d"]._get_default_store()
            manager.is_checkpoint_requested = store.compare_set(key, "", vote) == b"save"
        except RuntimeError:
            # The rank that serves the store has already saved and exited.
            manager.is_checkpoint_requested = True
