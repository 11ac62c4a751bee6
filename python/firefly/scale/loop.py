"""The work between two steps: checkpoints, preemption and resumption."""

import ctypes
import gc
import os
import sys
import warnings
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from itertools import takewhile
from types import GeneratorType
from typing import Any, cast

import torch.distributed as dist

from firefly import job
from firefly._logging import get_logger
from firefly.data import Batches
from firefly.data_state import State

from .gradients import Gradients
from .variables import callers, is_script

__all__ = ["Checkpointer", "Cursor", "Loop"]

_log = get_logger("firefly.scale")

# A save waits at most so many batches for a moment without accumulated gradients, and then includes them. With several
# models, that moment may never come, so it waits less once any optimizer has stepped.
_MAX_WAIT, _MAX_WAIT_AFTER_STEP = 100, 8


def _checked(every: int) -> int:
    if not isinstance(every, int) or every < 1:
        raise ValueError(f"`every` must be a positive number of steps, not {every!r}")
    return every


class Checkpointer:
    """Saves and restores a run: weights, optimizer, data position, step count and the caller's extra state."""

    def __init__(self, checkpoints: Any, every: int, state: dict[str, Any], still: bool = True) -> None:
        """Prepares checkpoints of `state`.

        checkpoints  a directory, an object with the methods of `firefly.checkpoint.Checkpoints`, or None
        still        whether weights and optimizer state stay unchanged until the next optimizer step
        """
        every = _checked(every)
        if isinstance(checkpoints, str | os.PathLike):
            from firefly.checkpoint import Checkpoints

            # In-memory checkpoints are useless without a launcher that restarts the run.
            checkpoints = Checkpoints(
                checkpoints, shadow=bool({"TORCHELASTIC_RUN_ID", "FIREFLY_JOB_ID"} & set(os.environ))
            )
        self._checkpoints, self._every, self._state, self._still = checkpoints, every, state, still
        self._saved = self._waited = 0
        self._due = False
        # A loop may be closed after the process group is destroyed.
        self._reports = dist.get_rank() == 0

    def update(self, every: int, state: dict[str, Any]) -> None:
        """Takes the settings of a later loop that saves to the same directory."""
        self._every, self._state = _checked(every), state

    def warn_unsaved(self, step: int) -> None:
        """Reports the steps that a loop loses if it is left early.

        Saving here is not safe: `break` looks like an exception, which may have reached only one rank."""
        if self._checkpoints is not None and step > self._saved and self._reports:
            last = f"the last checkpoint is of step {self._saved}" if self._saved else "no checkpoint was saved"
            warnings.warn(
                f"the run.batches loop was left after step {step}, but {last}; call run.stop() to end the loop "
                "with a checkpoint",
                stacklevel=3,
            )

    def restore(self, known: int = 0) -> int:
        """Loads the latest checkpoint, and returns the number of completed steps. It reports any but `known`."""
        if self._checkpoints is None:
            return 0
        step = self._checkpoints.load(self._state) or 0
        # A step restored from memory is not on disk yet.
        self._saved = self._checkpoints.saved or 0
        if step != known and dist.get_rank() == 0:
            _log.info("resuming after step %d", step)
            if step != self._saved:
                # The scheduler holds jobs that make no progress, so report this progress.
                job.saved(step)
        return step

    def after(self, step: int, models: Sequence[Gradients]) -> bool:
        """Saves if a checkpoint is due, and exits if the job is preempted. All ranks call it after each step.

        Returns False if that has to wait for an optimizer step. A script that counts batches with `enumerate` would
        otherwise accumulate other batches after a restart."""
        job.report_progress(step)
        self._due |= step % self._every == 0
        if self._checkpoints is not None and any(each.accumulating for each in models):
            self._waited += 1
            if self._waited <= (_MAX_WAIT_AFTER_STEP if any(each.stepped for each in models) else _MAX_WAIT):
                return False
            for each in models:
                each.prepare_save()
        self._waited = 0
        leave = "FIREFLY_CONTROL" in os.environ and job.should_suspend_together()
        if leave and self._checkpoints is None:
            warnings.warn(
                "this job is being preempted and has no checkpoint directory, so it will restart from step 0; "
                "pass `checkpoints=` to run.batches",
                stacklevel=4,
            )
        elif leave:
            self.finish(step, models)
            sys.exit(0)
        elif self._checkpoints is not None:
            self._checkpoints.follow(step, self._state, self._still)
            if self._due:
                self._save(step)
        return True

    def finish(self, step: int, models: Sequence[Gradients]) -> None:
        """Returns when this step is on disk."""
        if self._checkpoints is None:
            return
        for each in models:
            each.prepare_save()
        self._save(step)
        self._checkpoints.wait()
        if dist.get_rank() == 0:
            job.saved(step)

    def _save(self, step: int) -> None:
        self._due = False
        if step == self._saved:
            return
        self._checkpoints.save(step, self._state)
        if self._saved and dist.get_rank() == 0:
            # A save starts only after the previous one is committed.
            job.saved(self._saved)
        self._saved = step


class Cursor:
    """The progress of consecutive `Run.batches` loops over one data set or checkpoint directory."""

    def __init__(self) -> None:
        self.epochs = 0
        """The number of epochs that the finished loops asked for."""
        self.steps = 0
        self.checkpointer: Checkpointer | None = None
        self._position: tuple[int, int] | None = None
        self.seed = 0
        """The seed of the first loop, or of the run that saved the checkpoint."""
        self.loop = {"first epoch": 0, "batches": 0}
        """Where the current loop began and how far it has come. After a load, it is the loop that saved."""
        self.history: dict[int, str] = {}
        """The script's variables at the end of each finished loop, by its last epoch."""
        self._started = False

    def resume(self, data: Batches, checkpoints: Any, every: int, state: dict[str, Any], still: bool) -> Checkpointer:
        """Moves `data` to where the previous loop or the latest checkpoint ended."""
        self.loop = {"first epoch": self.epochs, "batches": 0}
        if self.checkpointer is None:
            self.checkpointer = Checkpointer(checkpoints, every, state, still)
        else:
            self.checkpointer.update(every, state)
        # After a restart, the loops of finished epochs are empty, but the code between them runs again and may step a
        # scheduler. Loading again in each loop that the checkpoint had reached undoes that.
        resuming = checkpoints is not None and not self._started
        if self._position is None or (resuming and self._position > (self.epochs, 0)):
            self.steps = self.checkpointer.restore(self.steps)
            self.seed = data.state_dict()["seed"]
        else:
            epoch, position = self._position
            current = State.from_dict(data.state_dict())
            data.load_state_dict(replace(current, seed=self.seed, epoch=epoch, position=position).to_dict())
        self._remember(data)
        return self.checkpointer

    def end_epoch(self, epochs: int, checkpointed: bool) -> int:
        """Returns the epoch at which a loop over `epochs` ends. A growing `epochs` with checkpoints is a total."""
        return epochs if checkpointed and epochs > self.epochs else self.epochs + epochs

    def advance(self, data: Batches) -> None:
        """Records a completed step."""
        self.steps += 1
        self.loop["batches"] += 1
        self._started = True
        self._remember(data)

    def finish(self, data: Batches, end: int) -> None:
        """Records that a loop has reached its last epoch's end."""
        self.epochs = end
        self._remember(data)

    def _remember(self, data: Batches) -> None:
        self._position = data.epoch, data.position


class Loop:
    """The iterator of `Run.batches`. After a restart, it makes an `enumerate` around it continue its count."""

    def __init__(self, start: Callable[[Callable[[int], None]], Generator[Any, None, None]]) -> None:
        """`start` gets a function, which takes the number of batches that the loop had before the restart."""
        self._earlier: list[int] = []
        self._batches = start(self._earlier.append)
        self.close = self._batches.close

    def __iter__(self) -> "Loop":
        return self

    def __next__(self) -> Any:
        batch = next(self._batches)
        if self._earlier and (earlier := self._earlier.pop()):
            # A progress bar is a library's generator between this iterator and `enumerate`.
            bars = [*takewhile(lambda each: not is_script(str(each.f_globals.get("__name__"))), callers())]
            for counter in (each for each in gc.get_objects() if type(each) is enumerate):
                source, count = cast(Any, counter).__reduce__()[1]
                if source is self or (type(source) is GeneratorType and source.gi_frame in bars):
                    # `enumerate` has no way to set its count, which it reads only when this call has returned.
                    field = ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)
                    if field.value == count:
                        field.value += earlier
        return batch
