"""The work between two steps: checkpoints, preemption and resumption."""

import os
import sys
import warnings
from typing import Any

import torch.distributed as dist

from firefly import job

__all__ = ["Checkpointer"]


class Checkpointer:
    """Saves and restores a run: weights, optimizer, data position, step count and the caller's extra state."""

    def __init__(self, checkpoints: Any, every: int, state: dict[str, Any], still: bool = True) -> None:
        """Prepares checkpoints of `state`.

        checkpoints  a directory, an object with the methods of `firefly.checkpoint.Checkpoints`, or None
        still        whether weights and optimizer state stay unchanged until the next optimizer step
        """
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"`every` must be a positive number of steps, not {every!r}")
        if isinstance(checkpoints, str | os.PathLike):
            from firefly.checkpoint import Checkpoints

            # In-memory checkpoints are useless without a launcher that restarts the run.
            checkpoints = Checkpoints(checkpoints, shadow="TORCHELASTIC_RUN_ID" in os.environ)
        self._checkpoints, self._every, self._state, self._still = checkpoints, every, state, still
        self._saved = 0

    def restore(self) -> int:
        """Loads the latest checkpoint, and returns the number of completed steps."""
        if self._checkpoints is None:
            return 0
        step = self._checkpoints.load(self._state) or 0
        # A step restored from memory is not on disk yet.
        self._saved = self._checkpoints.saved or 0
        if step and dist.get_rank() == 0:
            print(f"firefly.scale: resuming after step {step}", file=sys.stderr)
            if step != self._saved:
                # The scheduler holds jobs that make no progress, so report this progress.
                job.saved(step)
        return step

    def after(self, step: int) -> None:
        """Saves if a checkpoint is due, and exits if the job is preempted. All ranks call it after each step."""
        job.report_progress(step)
        leave = "FIREFLY_CONTROL" in os.environ and job.should_suspend_together()
        if leave and self._checkpoints is None:
            warnings.warn(
                "this job is being preempted and has no checkpoint directory, so it will restart from step 0; "
                "pass `checkpoints=` to run.batches",
                stacklevel=3,
            )
        elif leave:
            self.finish(step)
            sys.exit(0)
        elif self._checkpoints is not None:
            self._checkpoints.follow(step, self._state, self._still)
            if step % self._every == 0:
                self._save(step)

    def finish(self, step: int) -> None:
        """Returns when this step is on disk."""
        if self._checkpoints is None:
            return
        self._save(step)
        self._checkpoints.wait()
        if dist.get_rank() == 0:
            job.saved(step)

    def _save(self, step: int) -> None:
        if step == self._saved:
            return
        self._checkpoints.save(step, self._state)
        if self._saved and dist.get_rank() == 0:
            # A save starts only after the previous one is committed.
            job.saved(self._saved)
        self._saved = step
