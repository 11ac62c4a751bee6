"""The job's interface to the scheduler: progress, checkpoints and preemption.

    from firefly import job

    start = job.resume_step() or 0          # and job.resume_path(), if saved() was given one
    for step in range(start, steps):
        train(step)
        job.report_progress(step)
        job.report(loss=loss)               # plotted in the web UI
        if job.should_suspend_together():   # every rank gets the same answer at the same step
            save(path)
            job.saved(step, path)
            sys.exit(0)

The module works without torch, and does nothing outside a job. A job is asked to suspend only if it was submitted
with `--suspendable`. It resumes later as a new attempt. A job that does not exit in time is killed.

Without Python: the file `suspend` appears in $FIREFLY_CONTROL when the job is preempted. Report progress by writing
lines to the FIFO `say` in that directory: `step 120`, `received 120`, `saved 120 /ckpt/120`, `leave 120`.
"""

import contextlib
import functools
import json
import os
import sys
import time
import warnings

from firefly import _trace
from firefly._groups import device_of

__all__ = [
    "leave",
    "report",
    "report_progress",
    "resume_path",
    "resume_step",
    "saved",
    "should_suspend",
    "should_suspend_together",
    "time_left",
]

# What a fifo takes in one piece.
_MOST_BYTES = 4096

_steps = _trace.Track("steps")
_curves: dict[str, _trace.Curve] = {}
_step = 0
# When the step before was told of.
_since = 0
_seen = False
_reached: str | None = None


def _control(name: str) -> str | None:
    global _reached
    folder = os.environ.get("FIREFLY_CONTROL")
    if not folder:
        return None
    if folder != _reached:
        _reached = folder
        try:
            os.stat(folder)
        except OSError as error:
            warnings.warn(
                f"this process cannot reach $FIREFLY_CONTROL ({error}): it cannot report progress to the scheduler, "
                "and on preemption it will be killed instead of asked to save",
                RuntimeWarning,
                stacklevel=3,
            )
    return os.path.join(folder, name)


def _say(line: str, must: bool = False) -> None:
    """Writes one line to the rank's shim. One that does not matter much may be lost, none may hold the job up."""
    path = _control("say")
    if path is None:
        return
    data = line.encode() + b"\n"
    if len(data) > _MOST_BYTES or "\n" in line:
        raise ValueError(f"a checkpoint path must be one line of less than {_MOST_BYTES} bytes: {line[:100]!r}")
    for _ in range(100 if must else 1):
        try:
            fifo = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
        except OSError:  # an agent of an earlier release, or the shim is gone and we follow
            return
        try:
            os.write(fifo, data)
            return
        except BlockingIOError:  # full: the shim reads as soon as it runs
            pass
        finally:
            os.close(fifo)
        if must:
            time.sleep(0.01)


def resume_step() -> int | None:
    """The step that an earlier attempt has saved, or None."""
    step = os.environ.get("FIREFLY_RESUME_STEP")
    return int(step) if step else None


def resume_path() -> str | None:
    """The path that an earlier attempt passed to `saved`, or None."""
    return os.environ.get("FIREFLY_RESUME_FROM") or None


def report_progress(step: int, saved: str | bool = False) -> None:
    """Reports that the job has reached `step`. It is cheap enough for every step, on every rank or on rank 0.

    `saved`: True or a path also reports a checkpoint of this step, as `saved()` does.
    """
    global _step, _since
    _step = _number(step)
    if saved:
        _say(f"saved {_step} {saved}" if isinstance(saved, str) else f"saved {_step}", must=True)
    else:
        _say(f"step {_step}")
        if _since:
            _steps.ended(f"step {_step}", _since)
        _since = _trace.now()


def report(**values: float) -> None:
    """Plots values in the web UI and in `ff job trace`: `report(loss=loss.item(), tokens_per_second=speed)`.

    It is cheap enough for every step. Call it on rank 0, or on each rank whose values differ.
    """
    if not _curves and os.environ.get("RANK") == "0" and "FIREFLY_JOB_ID" in os.environ:
        _trace.record_arguments()
    step = _step if _since else _observed_step() or _step or -1
    for name, number in values.items():
        if name not in _curves:
            _curves[name] = _trace.Curve(name)
        _curves[name].add(float(number), step=step)
        _curves[name].summarize()


def _observed_step() -> int:
    """The step that the probe has counted, or 0."""
    trainer = getattr(getattr(sys.modules.get("_firefly_probe"), "probe", None), "trainer", None)
    return (trainer.resumed_step or 0) + trainer.steps if trainer else 0


def saved(step: int, path: str | os.PathLike | None = None) -> None:
    """Reports a complete checkpoint of `step`. Call it on rank 0 after all ranks have written their part.

    The next attempt finds it in `resume_step()` and `resume_path()`. Report periodic checkpoints too: the
    scheduler prefers to preempt jobs that have little work to lose.
    """
    report_progress(step, saved=os.fspath(path) if path else True)


@functools.cache
def _mark_as_polling(pid: int) -> None:
    """Identifies this process to the shim, which keeps its script from continuing after a preemption."""
    if folder := os.environ.get("FIREFLY_TRACE"):
        with contextlib.suppress(OSError):
            os.mknod(os.path.join(folder, f"{pid}.polls"))


def should_suspend() -> bool:
    """Whether this rank has been asked to save and exit. Costs two system calls.

    Ranks may see the request at different steps, and one that stops alone leaves the others hanging in their
    next collective: jobs of several ranks use `should_suspend_together`.
    """
    global _seen
    path = _control("suspend")
    _mark_as_polling(os.getpid())
    if path is None or not os.path.exists(path):
        return False
    if not _seen:
        _seen = True
        _say(f"received {_step}", must=True)
    return True


def should_suspend_together(largest=None) -> bool:
    """Like `should_suspend`, with one answer for all ranks: call it on each of them at the same steps.

    `largest(n)` returns the maximum of `n` over all ranks. The default is a small all-reduce with
    torch.distributed. To reduce that cost, call this function only every few steps.
    """
    asked = int(should_suspend())
    if largest is None:
        largest = _largest_by_torch
    return bool(largest(asked))


def _largest_by_torch(number: int) -> int:
    # Whoever has formed a group has imported torch.
    dist = getattr(sys.modules.get("torch"), "distributed", None)
    if dist is None or not dist.is_available() or not dist.is_initialized():
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            raise RuntimeError(
                "cannot agree on suspension without a process group: call torch.distributed.init_process_group first, or pass `largest`"
            )
        return number
    import torch

    tensor = torch.tensor([number], dtype=torch.int32, device=device_of(None))
    dist.all_reduce(tensor, op=dist.ReduceOp.MAX)
    return int(tensor.item())


def leave() -> bool:
    """Terminates all ranks immediately if the job is being preempted. Call it after saving.

    It is for programs in which one rank saves without involving the others. It returns False if the job is
    not being preempted.
    """
    if not should_suspend():
        return False
    _say(f"leave {_step}", must=True)
    while True:  # the end comes from outside
        time.sleep(60)


def time_left() -> float | None:
    """Seconds until a preempted job is killed, or None if the job is not being preempted."""
    path = _control("suspend")
    try:
        with open(path or os.devnull) as file:
            deadline = json.load(file)["deadline_unix_ms"]
    except (OSError, ValueError, KeyError):
        return None
    return max(0.0, deadline / 1000 - time.time())


def _number(step: int) -> int:
    number = int(step)
    if number < 0:
        raise ValueError(f"a step must not be negative: {step}")
    return number
