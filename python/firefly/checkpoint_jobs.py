"""A job for each saved checkpoint, such as an evaluation.

evaluate = CheckpointJobs(["python", "eval.py", "{checkpoint}"], gpus=1)
checkpoints = Checkpoints("/mnt/fs3/run", jobs=evaluate)    # also for `run.batches`
trainer.add_callback(evaluate.callback())                   # Transformers and TRL
"""

import atexit
import errno
import hashlib
import os
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ._logging import get_logger
from .client import Job, JobError, _check_options, submit

__all__ = ["CheckpointJobs"]

_PLACEHOLDER = "{checkpoint}"
# It holds hard links to the checkpoints, which no trainer's rotation affects. Uploads to the Hub skip this name.
_HELD = "_held"
_POLL_SECONDS = 1.0
_RETRY_SECONDS = 30.0
# The job that deletes the links must run where their path is valid.
_LOCATION_OPTIONS = ("group", "image", "mount", "constraint", "on")
# Several objects may watch one directory. Linking has its own lock, so that a scheduler outage never delays the trainer.
_linking, _submitting = threading.Lock(), threading.Lock()


class CheckpointJobs:
    """Submits one job for each checkpoint in a directory, also across restarts of the trainer."""

    def __init__(self, command: Sequence[object], *, name: str = "eval", **options: Any) -> None:
        """Submits nothing by itself.

        command  `{checkpoint}` in it becomes a directory that stays until the job has ended. Pass that to
                 `Checkpoints` or `from_pretrained`
        name     the start of the jobs' names, which continue with the checkpoint's name
        options  those of `firefly.client.submit`
        """
        if isinstance(command, str) or not any(_PLACEHOLDER in str(word) for word in command):
            raise ValueError(f"the command must be a list of words with {_PLACEHOLDER} in one, not {command!r}")
        # A submission fails in the background, where it can only be logged.
        _check_options(**options)
        self._command, self._name = list(map(str, command)), name
        self._options = {"workdir": os.getcwd(), **options}
        self._watched: dict[Path, Callable[[], None]] = {}
        self._seen: set[Path] = set()
        self._unsubmitted: list[Path] = []
        self._handled: set[Path] = set()
        self._pid = 0

    def callback(self) -> Any:
        """Returns a callback for the `Trainer` of Transformers."""
        from transformers import TrainerCallback

        def is_complete(checkpoint: Path) -> bool:
            is_marked = (checkpoint / "checkpoint-is-incomplete.txt").exists()
            return (checkpoint / "trainer_state.json").exists() and not is_marked

        def hold(_: object, args: Any, state: Any, control: object, **others: object) -> None:
            if state.is_world_process_zero:
                # A trainer that starts again may write the same name a second time.
                self._seen.clear()
                self._hold_all(Path(args.output_dir).absolute(), "checkpoint-*", is_complete)

        return type("CheckpointJobsCallback", (TrainerCallback,), {"on_train_begin": hold, "on_save": hold})()

    def _watch(self, folder: Path, finish_saves: Callable[[], None]) -> None:
        """Holds the checkpoints of `firefly.checkpoint`, now and whenever a save is committed in the background."""
        self._watched[folder] = finish_saves
        self._hold_all(folder, "step-*", lambda checkpoint: checkpoint.suffix[1:].isdecimal())

    def _hold_all(self, folder: Path, pattern: str, is_complete: Callable[[Path], bool]) -> None:
        """It raises no error, because the other ranks would wait for this one."""
        with _linking:
            if not self._pid:
                self._pid = os.getpid()
                threading.Thread(target=self._run, name="checkpoint jobs", daemon=True).start()
                atexit.register(self._finish)
            held = folder / _HELD / f"{self._name}-{_digest(self._command)}"
            try:
                for checkpoint in set(filter(is_complete, folder.glob(pattern))) - self._seen:
                    self._seen.add(checkpoint)
                    _link(checkpoint, held, is_nested=folder in self._watched)
            except OSError as error:
                get_logger("firefly").error("cannot keep a checkpoint in %s for its job: %s", held, error)
            # These include the links of an earlier attempt, whose checkpoint may be gone.
            new = {path for path in held.glob("*") if not path.suffix} - self._handled
            self._handled |= new
            self._unsubmitted += sorted(new, key=_step)

    def _run(self) -> None:
        while True:
            time.sleep(_POLL_SECONDS if self._submit_all() else _RETRY_SECONDS)

    def _finish(self) -> None:
        if self._pid == os.getpid():
            for finish_saves in self._watched.values():
                finish_saves()
            self._submit_all()

    def _submit_all(self) -> bool:
        for watched in list(self._watched.items()):
            self._watch(*watched)
        with _submitting:
            while self._unsubmitted:
                held = self._unsubmitted[0]
                try:
                    self._submit(held)
                except (JobError, OSError) as error:
                    message = "cannot submit the job for %s: %s; it is kept, and a later attempt or run tries again"
                    get_logger("firefly").error(message, held, error)
                    return False
                with _linking:
                    self._unsubmitted.remove(held)
        return True

    def _submit(self, held: Path) -> None:
        """Each step can be repeated, because the trainer may be killed after any of them."""
        if _record(held).exists():
            # The job that deletes the links may have been stopped.
            found = _find(_record(held).read_text().strip())
            if found is None or found["state"] in ("succeeded", "failed", "stopped"):
                shutil.rmtree(held, ignore_errors=True)
            return
        name = f"{self._name}-{held.name.rpartition('-')[0]}-{_digest(str(held))}"
        command = [word.replace(_PLACEHOLDER, str(held)) for word in self._command]
        job = Job(found["job"]) if (found := _find(name)) else submit(command, name=name, **self._options)
        location = {key: value for key, value in self._options.items() if key in _LOCATION_OPTIONS}
        remove = ["rm", "-rf", "--", held]
        submit(remove, name=f"release-{name}", after=f"{job}:end", output=os.devnull, workdir="/", **location)
        held.with_suffix(".new").write_text(f"{job}\n")
        held.with_suffix(".new").rename(_record(held))
        get_logger("firefly").info("submitted %s (%s) for %s", job, name, held)


def _find(job: str) -> dict[str, Any] | None:
    """Returns the status of a job, or None if the scheduler has no such job."""
    try:
        return Job(job).status()
    except JobError as error:
        if "no job" not in str(error):
            raise
        return None


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]


def _record(held: Path) -> Path:
    """The file with the job's ID. It outlasts the links, and the scheduler's memory of the job."""
    return held.with_suffix(".job")


def _step(held: Path) -> tuple[int, str]:
    return len(held.name), held.name


def _link(checkpoint: Path, directory: Path, is_nested: bool) -> None:
    """Links a checkpoint's files into `directory`, unless that has been done. `Checkpoints` expects it nested."""
    # The time tells apart the checkpoints that have had one name. The largest file does not change after the save.
    files = (path.stat() for path in checkpoint.rglob("*") if path.is_file() and path.suffix != ".json")
    written = max(((file.st_size, file.st_mtime_ns) for file in files), default=None)
    held = directory / f"{checkpoint.stem}-{_digest((checkpoint.name, written))}"
    if _record(held).exists() or held.exists():
        return
    partial = held.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    shutil.copytree(checkpoint, partial / checkpoint.name if is_nested else partial, copy_function=_link_or_copy)
    partial.rename(held)


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.EXDEV):
            raise
        shutil.copy(source, target)
