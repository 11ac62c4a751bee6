"""What a run does between two steps: it saves, gives way if the scheduler wants that, and goes on where it stopped."""

import os
import sys
import warnings
from typing import Any

import torch.distributed as dist

from firefly import job

__all__ = ["Between"]


class Between:
    """Saves and restores a run: weights, optimizer, place in the data, number of steps, and what the caller adds."""

    def __init__(self, checkpoints: Any, every: int, state: dict[str, Any], still: bool = True) -> None:
        """
        checkpoints  a folder, or what has `firefly.checkpoint.Checkpoints`' methods, or None
        state        as those take it
        still        weights and optimizer stay as they are until the optimizer's next step
        """
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"`every` must be a positive number of steps, not {every!r}")
        if isinstance(checkpoints, str | os.PathLike):
            from firefly.checkpoint import Checkpoints

            # Where nobody starts the run again, its copies in memory would be of no use.
            checkpoints = Checkpoints(checkpoints, shadow="TORCHELASTIC_RUN_ID" in os.environ)
        self._checkpoints, self._every, self._state, self._still = checkpoints, every, state, still
        self._saved = 0

    def restore(self) -> int:
        """Loads the latest state that there is; the number of steps that are done."""
        if self._checkpoints is None:
            return 0
        step = self._checkpoints.load(self._state) or 0
        # What was in memory alone is still to be saved.
        self._saved = self._checkpoints.saved or 0
        if step and dist.get_rank() == 0:
            print(f"firefly.scale: resuming after step {step}", file=sys.stderr)
            if step != self._saved:
                # The scheduler holds jobs that do not come forward, and this one did.
                job.saved(step)
        return step

    def after(self, step: int) -> None:
        """To be called by all ranks after each step. Ends the program if it was asked to give way."""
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
            # A save begins when the one before is whole.
            job.saved(self._saved)
        self._saved = step
