"""The choice of the checkpoints that a run deletes.

Each checkpoint has a record of those that its run may still delete. A run that continues the latest checkpoint
inherits that list. Any other run starts with an empty one, so it cannot delete what it has not written.
"""

import json
import os
from pathlib import Path
from typing import NamedTuple

from .._logging import get_logger
from . import native
from .layout import CheckpointError

__all__ = ["Retention", "mark_loaded"]

_RECORD = "retention.json"

_loaded: dict[str, str | None] = {}
"""By directory: the name of the checkpoint that this process has loaded, or None if it found none."""


class _Entry(NamedTuple):
    run: int
    step: int
    loss: float | None = None
    permanent: bool = False

    @property
    def name(self) -> str:
        return f"step-{self.step}.{self.run}"


def mark_loaded(folder: str, path: str | None) -> None:
    """Lets the next run that this process begins in `folder` continue the checkpoint at `path`."""
    _loaded[os.path.realpath(folder)] = path and os.path.basename(path)


class Retention:
    """A run's own checkpoints in a directory. Only the rank that commits uses the methods."""

    def __init__(self, folder: str, keep: int, keep_every: int | None = None, keep_best: int = 1) -> None:
        every = 1 if keep_every is None else keep_every
        for name, number, least in (("keep", keep, 1), ("keep_every", every, 1), ("keep_best", keep_best, 0)):
            if not isinstance(number, int) or number < least:
                raise ValueError(f"`{name}` must be an integer of at least {least}, got {number!r}")
        self._folder, self._keep, self._every, self._best = Path(folder), keep, keep_every, keep_best
        self._own: list[_Entry] | None = None

    def begin(self, step: int) -> int:
        """Registers a run that saves `step` next, and returns its number."""
        if self._own is None:
            self._own = self._inherited(step)
        return native.begin(str(self._folder))

    def _inherited(self, step: int) -> list[_Entry]:
        loaded = _loaded.pop(os.path.realpath(self._folder), False)
        saved = self._saved()
        if not saved:
            return []
        latest = saved[-1]
        (job, attempt), entries = self._read(latest)
        our_job, our_attempt = native.job_attempt()
        if (loaded == latest.name and step >= latest.step) or (job and job == our_job and attempt < our_attempt):
            return entries
        if loaded is False and step <= latest.step:
            # The other run would be fenced, and would resume from this one's checkpoint.
            raise CheckpointError(
                f"cannot save step {step} in {self._folder}: it would supersede {latest.name}, which another run saved. "
                "To resume that run, first call `step = checkpoints.load(state)`. Otherwise, use another directory"
            )
        get_logger("firefly").warning(
            "this run does not continue %s, so it will not delete the checkpoints that are already in %s",
            latest.name,
            self._folder,
        )
        return []

    def add(self, run: int, step: int, loss: float | None = None) -> list[str]:
        """Writes the record of a new checkpoint. Returns the names of those to delete once it is committed."""
        saved = {entry.name for entry in self._saved()}
        own = [entry for entry in self._own or () if entry.name in saved]
        # `record_loss` may have changed the last record, also in another process.
        recorded = {entry.name: entry for entry in self._read(own[-1])[1]} if own else {}
        own = [recorded.get(entry.name, entry) for entry in own]
        every, previous = self._every, own[-1].step if own else 0
        if every:
            own = [entry._replace(permanent=entry.permanent or entry.step % every == 0) for entry in own]
        # A run need not save exactly at the multiples.
        permanent = every is not None and (step % every == 0 or step // every > previous // every)
        own.append(_Entry(run, step, loss, permanent))
        kept = {*own[-self._keep :], *_ranked(own)[: self._best]}
        # An expired checkpoint stays listed until it is gone, because a reader can delay its deletion.
        self._own = [entry for entry in own if entry in kept or not entry.permanent]
        partial = self._folder / f"{own[-1].name}.partial"
        partial.mkdir(exist_ok=True)
        _write(partial / _RECORD, native.job_attempt(), self._own)
        return [entry.name for entry in self._own if entry not in kept]

    def record_loss(self, step: int | None, loss: float | None) -> None:
        """Sets the loss of the latest checkpoint, which must be that of `step`."""
        saved = self._saved()
        if not saved or saved[-1].step != step:
            raise CheckpointError(
                f"cannot record a loss in {self._folder}: this run has not saved or loaded the latest checkpoint there; "
                "call `checkpoints.save(step, state, loss=loss)` instead"
            )
        latest = saved[-1]
        writer, entries = self._read(latest)
        new = self._folder / latest.name / f"{_RECORD}.new"
        _write(new, writer, [*entries[:-1], (entries or [latest])[-1]._replace(loss=loss)], durable=True)
        new.replace(new.with_name(_RECORD))

    def best(self) -> int | None:
        """The step with the lowest loss among the checkpoints of the latest run."""
        saved = self._saved()
        names = {entry.name for entry in saved}
        ranked = _ranked(self._read(saved[-1])[1]) if saved else []
        return next((entry.step for entry in ranked if entry.name in names), None)

    def _saved(self) -> list[_Entry]:
        """All complete checkpoints in the directory, with the latest last."""
        names = (path.name.removeprefix("step-").split(".") for path in self._folder.glob("step-*"))
        numbers = (name for name in names if len(name) == 2 and all(map(str.isdecimal, name)))
        return sorted(_Entry(int(run), int(step)) for step, run in numbers)

    def _read(self, checkpoint: _Entry) -> tuple[tuple[int, int], list[_Entry]]:
        """The job and attempt that saved a checkpoint, and the checkpoints of its run."""
        try:
            record = json.loads((self._folder / checkpoint.name / _RECORD).read_bytes())
            return (record["job"], record["attempt"]), [_Entry(*entry) for entry in record["checkpoints"]]
        except FileNotFoundError:
            # Releases before 0.6.0 wrote no records.
            earlier = (each for each in self._saved() if each <= checkpoint and each.step <= checkpoint.step)
            return (0, 0), [each for each in earlier if not (self._folder / each.name / _RECORD).exists()]
        except (KeyError, TypeError, ValueError):
            # A crash can leave a record incomplete. Nothing that it listed is deleted then.
            return (0, 0), []


def _ranked(entries: list[_Entry]) -> list[_Entry]:
    """The entries that have a loss, with the lowest first."""
    rated = (entry for entry in entries if entry.loss is not None)
    return sorted(rated, key=lambda entry: entry.loss or 0.0)


def _write(file: Path, writer: tuple[int, int], entries: list[_Entry], durable: bool = False) -> None:
    with file.open("w") as stream:
        json.dump({"job": writer[0], "attempt": writer[1], "checkpoints": entries}, stream)
        if durable:
            stream.flush()
            os.fsync(stream.fileno())
