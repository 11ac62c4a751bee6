"""Asynchronous, atomic checkpoints of distributed training state.

    from firefly.checkpoint import Checkpoints

    checkpoints = Checkpoints("/mnt/fs3/run")
    state = {"model": model, "optimizer": optimizer, "data": batches}
    step = checkpoints.load(state) or 0             # in place; on any number of ranks, under any plan
    ...
    checkpoints.follow(step, state)                 # after each step: an in-memory checkpoint
    checkpoints.save(step, state)                   # returns when the state is copied

docs/checkpoint.md is the manual.
"""

import math
import os
import pathlib
import warnings
from collections.abc import MutableMapping, Sequence
from typing import Any, SupportsFloat

import torch
import torch.distributed as dist

from firefly import _trace
from firefly._failure import clear_failure, outputs_unlocked
from firefly._paths import local_path
from firefly.checkpoint_jobs import CheckpointJobs

from . import native
from .in_memory import FoundSnapshot, InMemoryCheckpoints
from .layout import CheckpointError, Held, Index, Path, check_shapes, share
from .memory import Memory
from .per_rank import Comparison, RankView
from .ranks import Ranks
from .reading import Loaded, files_for, listed, mismatches, read_index
from .replicas import RankContent, first_owners
from .retention import Retention, mark_loaded
from .state import State, TensorCache, flatten
from .writing import Share, require_valid_state, write

__all__ = ["Checkpoints"]

_track = _trace.Track("saves and loads")


class Checkpoints:
    """The checkpoints in a directory that all ranks can access. Every rank must make the same calls."""

    def __init__(
        self,
        folder: str | os.PathLike[str],
        keep: int = 3,
        group: dist.ProcessGroup | None = None,
        shadow: bool = True,
        *,
        keep_every: int | None = None,
        keep_best: int = 1,
        any_rank: Sequence[str] = (),
        jobs: CheckpointJobs | None = None,
    ) -> None:
        """Creates no files before the first `save` or `follow`.

        keep        the number of latest checkpoints to retain; this run's older ones are deleted
        group       the ranks that save together; by default all
        shadow      whether `follow` takes in-memory checkpoints and `load` uses them
        keep_every  the first checkpoint at or after each multiple of this many steps is never deleted
        keep_best   the number of checkpoints with the lowest `loss` to retain
        any_rank    names in the state, such as "meter" or "model.head", for which one rank's copy serves all ranks
                    even if they differ
        jobs        submits a job for each checkpoint, such as an evaluation
        """
        self.folder, self.keep = os.path.abspath(local_path(folder)), keep
        self._retention = Retention(self.folder, keep, keep_every, keep_best)
        self._comparison = Comparison([any_rank] if isinstance(any_rank, str) else list(any_rank))
        self._follows = 0
        self._group, self._jobs = group, jobs
        self.saved: int | None = None
        """The last step that was loaded from the directory or committed to it."""
        self._memory = Memory()
        self._run, self._step = 0, -1
        self._share: Share | None = None
        self._planned_for: tuple[int, dict[str, Held], frozenset[str]] | None = None
        self._saving: native.Save | None = None
        self._problem: Exception | None = None
        self._cache = TensorCache()
        self._in_memory = InMemoryCheckpoints(self.folder) if shadow else None

    def save(self, step: int, state: MutableMapping[str, Any], loss: SupportsFloat | None = None) -> None:
        """Saves `state`: models, optimizers, tensors, small values, and objects with `state_dict` and
        `load_state_dict`.

        Returns as soon as the state is copied to host memory. The next call raises any error from writing it.

        loss  ranks the checkpoint for `keep_best`, by the mean over the ranks. Lower is better, so negate an accuracy
        """
        with _track.during(f"save {step}"):
            self._save(step, state, loss)

    def _save(self, step: int, state: MutableMapping[str, Any], loss: SupportsFloat | None) -> None:
        ranks = Ranks(self._group)
        flat = _FlatState(self._cache, ranks, step, state)
        changed = not flat.fits(self._planned_for) or flat.step <= self._step
        checksums = flat.checksums(self._comparison, changed)
        any_changed, any_loss, highest, lowest, *checksums = self._finish_save(
            ranks, self._write_error() or flat.problem, changed, loss is not None, flat.step, -flat.step, *checksums
        )
        if highest != -lowest:
            raise ValueError(f"cannot save: the ranks passed different steps, {-lowest} to {highest}")
        mean = _mean(ranks, loss) if any_loss else None
        if any_changed or Comparison.differs(checksums):
            self._plan(ranks, flat)
        self._step = step
        try:
            self._start(ranks, step, flat, mean)
        except Exception as error:
            if ranks.size == 1:
                raise
            self._problem = error

    def follow(self, step: int, state: MutableMapping[str, Any], still: bool = True) -> None:
        """Takes an in-memory checkpoint: copies `state` to the memory of two nodes during the next step.

        Call it after each step. After a failure, `load` resumes from the copy. If memory is short, it warns once
        and does nothing.

        still  the caller leaves weights and optimizer state unchanged until `optimizer.step()`;
               if false, the call returns when the copy is complete
        """
        in_memory = self._in_memory
        if in_memory is None:
            # This rank alone raises, because the call is not collective without in-memory checkpoints.
            require_valid_state()
            return
        in_memory.wait_for_devices()
        ranks = Ranks(self._group)
        flat = _FlatState(self._cache, ranks, step, state)
        changed = not in_memory.planned or not flat.fits(self._planned_for) or flat.step <= in_memory.step
        checksums = flat.checksums(self._comparison, changed, self._follows)
        failed = in_memory.problem is not None
        any_changed, busy, broken, highest, lowest, *checksums = ranks.agree(
            flat.problem, changed, in_memory.is_busy(), failed, flat.step, -flat.step, *checksums
        )
        if highest != -lowest:
            raise ValueError(f"cannot follow: the ranks passed different steps, {-lowest} to {highest}")
        if busy:
            return
        self._follows += 1
        problem = None
        if broken:
            texts = ranks.gather(None if in_memory.problem is None else str(in_memory.problem))
            problem = next(f"rank {rank}: {text}" for rank, text in enumerate(texts) if text is not None)
        elif any_changed or Comparison.differs(checksums):
            # A new run fences the saves of the previous one.
            self._finish_save(ranks, self._write_error())
            problem = self._plan(ranks, flat, follows=True)
        if problem is None:
            in_memory.start(step, self._run, ranks, *flat.stored(self._comparison))
            if not still:
                in_memory.wait()
            return
        self._in_memory = None
        in_memory.remove()
        if ranks.rank == 0:
            warnings.warn(
                f"in-memory checkpoints are disabled, so a failure loses all steps since the last save: {problem}",
                stacklevel=2,
            )

    def load(self, state: MutableMapping[str, Any], step: int | None = None, partial: bool = False) -> int | None:
        """Loads the latest checkpoint, or that of `step`, into `state` in place. Returns its step, or None if there
        is none.

        A failed load changes nothing. `partial` skips saved tensors that the state lacks.
        """
        with _track.during("load"), outputs_unlocked():
            return self._load_latest(state, step, partial)

    def _load_latest(self, state: MutableMapping[str, Any], step: int | None, partial: bool) -> int | None:
        self.wait()
        ranks = Ranks(self._group)
        found: native.Found | None = None
        problem: Exception | None = None
        if ranks.rank == 0:
            try:
                found = native.find(self.folder, step)
            except (OSError, ValueError) as error:
                problem = error
        lock = found and found.lock
        try:
            ranks.agree(problem)
            found = ranks.broadcast(found)
            if step is None and self._in_memory is not None:
                copied = self._load_copy(ranks, state, self._in_memory, found, partial)
                if copied is not None:
                    mark_loaded(self.folder, found and found.path)
                    return copied
            if found is None:
                if step is not None:
                    raise CheckpointError(f"{self.folder} has no checkpoint of step {step}")
                mark_loaded(self.folder, None)
                return None
            index = None
            if ranks.rank == 0:
                try:
                    index = read_index(found.path)
                except (OSError, ValueError) as error:
                    problem = error
            ranks.agree(problem)
            self._load(ranks, state, found.path, ranks.broadcast(index), partial)
            mark_loaded(self.folder, found.path)
            self.saved = found.step
            return found.step
        finally:
            if lock is not None:
                os.close(lock)

    def _load_copy(
        self,
        ranks: Ranks,
        state: MutableMapping[str, Any],
        in_memory: InMemoryCheckpoints,
        disk: native.Found | None,
        partial: bool,
    ) -> int | None:
        """Loads the latest in-memory checkpoint if it is newer than the one on `disk`."""
        found = in_memory.find(ranks)
        if found is None or (disk is not None and (disk.run, disk.step) >= (found.copy.run, found.copy.step)):
            return None
        # A user who has emptied the directory wants to start from scratch.
        if not ranks.agree(None, self._run_exists(found.copy.run))[0]:
            return None
        try:
            self._load(ranks, state, found.path, found.index(), partial, found)
        except (OSError, TypeError, ValueError) as error:
            if ranks.rank == 0:
                warnings.warn(f"cannot load the in-memory checkpoint, falling back to disk: {error}", stacklevel=3)
            return None
        in_memory.resume_from(found.copy)
        return found.copy.step

    def wait(self) -> None:
        """Waits until the last save is committed, and raises its error if it failed."""
        self._finish_save(Ranks(self._group), self._write_error())

    def record_loss(self, loss: SupportsFloat) -> None:
        """Gives the last checkpoint a `loss`, as in `save`, if that is known only afterwards. Waits for its commit."""
        self.wait()
        ranks = Ranks(self._group)
        mean = _mean(ranks, loss)
        with ranks.together():
            if ranks.rank == 0:
                self._retention.record_loss(self.saved, mean)

    def best(self) -> int | None:
        """Returns the step of the checkpoint with the lowest `loss`, or None if none has a loss."""
        self.wait()
        ranks = Ranks(self._group)
        with ranks.together():
            step = self._retention.best() if ranks.rank == 0 else None
        return ranks.broadcast(step)

    def _write_error(self) -> Exception | None:
        """Waits until this rank's part of the last save is written, and returns its error."""
        problem, self._problem = self._problem, None
        if self._saving is not None and problem is None:
            try:
                self._saving.wait(committed=False)
            except (CheckpointError, OSError) as error:
                problem = error
        return problem

    def _finish_save(self, ranks: Ranks, problem: Exception | None, *numbers: int) -> list[int]:
        """Completes the last save on all ranks, or raises its error. Returns the maximum of each number."""
        saving = self._saving
        try:
            largest = ranks.agree(problem, *numbers)
            if saving is None:
                return largest
            # All parts are written, so the commit is quick.
            try:
                saving.wait(committed=True)
            except (CheckpointError, OSError) as error:
                problem = error
            ranks.agree(problem)
            self.saved = self._step
            if self._in_memory is not None:
                self._in_memory.saved(self._step)
            if saving.warning:
                warnings.warn(f"cannot delete old checkpoints: {saving.warning}", stacklevel=3)
            return largest
        finally:
            self._saving = None
            if saving is not None:
                saving.close()
            # This precedes the next save, which may delete a checkpoint.
            if self._jobs is not None and ranks.rank == 0:
                self._jobs._watch(pathlib.Path(self.folder), native.finish_saves)

    def _run_exists(self, run: int) -> bool:
        return os.path.exists(os.path.join(self.folder, f"run-{run}"))

    def _plan(self, ranks: Ranks, flat: "_FlatState", follows: bool = False) -> str | None:
        """Starts a run in the directory and assigns the parts to ranks.

        Returns the reason if in-memory checkpoints are impossible.
        """
        self._planned_for = None
        contents: list[RankContent] = ranks.gather((flat.holds, flat.values))
        # Ranks that disagree on a tensor's type or shape cannot compare it.
        check_shapes([tensors for tensors, _ in contents])
        contents = self._comparison.plan(ranks, contents, flat.parts, flat.encoded)
        shares = share([tensors for tensors, _ in contents], self._comparison.any_rank)
        problem: Exception | None = None
        run = 0
        if ranks.rank == 0:
            try:
                run = self._retention.begin(flat.step)
            except (CheckpointError, OSError) as error:
                problem = error
        ranks.agree(problem)
        run = ranks.broadcast(run)
        if not self._run_exists(run):
            problem = CheckpointError(
                f"this rank does not see what rank 0 writes to {self.folder}; use a directory that all nodes have mounted"
            )
        ranks.agree(problem)
        paths = flat.paths(self._comparison)
        writes = first_owners(contents)[ranks.rank]
        self._share = Share(ranks.rank, shares[ranks.rank], contents[ranks.rank][0], writes, paths)
        self._run, self._planned_for = run, (ranks.size, flat.holds, flat.values)
        if self._in_memory is not None and (follows or self._in_memory.planned):
            return self._in_memory.plan(ranks, contents, shares, paths)
        return None

    def _start(self, ranks: Ranks, step: int, flat: "_FlatState", loss: float | None) -> None:
        """Copies this rank's share and starts to write it."""
        assert self._share is not None
        parts, encoded = flat.stored(self._comparison)
        self._saving = write(
            self.folder,
            {"step": step, "run": self._run, "rank": ranks.rank, "ranks": ranks.size},
            self._share.content,
            self._share.tensors(parts),
            [encoded[name] for name in self._share.values],
            self._memory,
            commits=ranks.rank == 0,
            prepare=lambda: self._retention.add(self._run, step, loss) if ranks.rank == 0 else (),
        )

    def _load(
        self,
        ranks: Ranks,
        state: MutableMapping[str, Any],
        path: str,
        index: Index,
        partial: bool,
        copy: FoundSnapshot | None = None,
    ) -> None:
        problem: Exception | None = None
        parts, taken = State(), []
        view = RankView.of(index, ranks.rank, ranks.size)
        index = view.index
        try:
            with torch.no_grad():
                parts = flatten(state, ranks.rank, index)
            wrong = mismatches(parts, index, path)
            if wrong:
                raise CheckpointError(wrong)
            replicas = {name for name, tensor in parts.tensors.items() if tensor.replica}
            taken = view.check(path, {*parts.tensors, *parts.values}, replicas, self._comparison.any_rank)
        except Exception as error:  # noqa: BLE001 - raised on all ranks below
            problem = error
        ranks.agree(problem)
        if not partial:
            self._check_all_used(ranks, state, parts, path, index)
        if copy is not None:
            copy.fetch(ranks, files_for(parts, index))
        loaded = None
        try:
            loaded = Loaded(parts, index, self._memory)
            loaded.load_objects()
        except Exception as error:  # noqa: BLE001 - raised on all ranks below
            problem = error
        try:
            ranks.agree(problem)
        except Exception:
            if loaded is not None:
                loaded.restore_objects()
            raise
        assert loaded is not None
        loaded.install()
        clear_failure()
        if ranks.rank == 0 and taken:
            what = f"these differ between the {index.ranks} ranks that saved {path}, so the first rank's is used"
            warnings.warn(str(listed(what, taken)), stacklevel=4)

    def _check_all_used(
        self, ranks: Ranks, state: MutableMapping[str, Any], parts: State, path: str, index: Index
    ) -> None:
        """Raises unless every saved tensor under the keys of `state` is loaded by some rank."""
        names = sorted(name for name, saved in index.tensors.items() if saved.path[0] in state)
        if not names:
            return
        used = ranks.largest(torch.tensor([name in parts.tensors for name in names], dtype=torch.int32))
        left = [f"it has {name}" for name, one in zip(names, used.tolist(), strict=True) if not one]
        wrong = listed(f"{path} has tensors that the state lacks (pass `partial=True` to skip them)", left)
        if wrong:
            raise CheckpointError(wrong)


class _FlatState:
    """This rank's flattened state. An error is kept in `problem`, so that all ranks can raise it."""

    def __init__(self, cache: TensorCache, ranks: Ranks, step: int, state: MutableMapping[str, Any]) -> None:
        self.step, self._rank, self._ranks = -1, ranks.rank, ranks.size
        self.parts = State()
        self.encoded: dict[str, tuple[Path, Any]] = {}
        self.problem: Exception | None = None
        try:
            require_valid_state()
            with torch.no_grad():
                self.parts = flatten(state, ranks.rank, cache=cache)
            self.encoded = self.parts.encoded()
            self.step = _checked_step(step)
        except Exception as error:  # noqa: BLE001 - the caller raises it on all ranks
            self.problem = error
        self.holds = {name: tensor.held for name, tensor in self.parts.tensors.items()}
        self.values = frozenset(self.parts.values)

    def checksums(self, comparison: Comparison, changed: bool, turn: int | None = None) -> list[int]:
        """The numbers for the comparison of replicas. A changed state is compared when it is planned."""
        try:
            return comparison.numbers(None if changed else self.parts, self.encoded, turn)
        except Exception as error:  # noqa: BLE001 - the caller raises it on all ranks
            self.problem = error
            return comparison.numbers(None, {})

    def paths(self, comparison: Comparison) -> dict[str, Path]:
        """The paths that the tensors are stored with."""
        paths = {name: tensor.path for name, tensor in self.parts.tensors.items()}
        return comparison.stored(self._rank, paths, lambda prefix, path: prefix + path)

    def stored(self, comparison: Comparison) -> tuple[State, dict[str, tuple[Path, Any]]]:
        """The tensors and the encoded values, by the names that they are stored with."""
        values = comparison.stored(self._rank, self.encoded, lambda prefix, item: (prefix + item[0], item[1]))
        return State(comparison.stored(self._rank, self.parts.tensors), optimizers=self.parts.optimizers), values

    def fits(self, plan: tuple[int, dict[str, Held], frozenset[str]] | None) -> bool:
        """Whether the number of ranks and this rank's content are those of `plan`."""
        return plan == (self._ranks, self.holds, self.values)


def _mean(ranks: Ranks, loss: SupportsFloat | None) -> float | None:
    """The mean over the ranks that have a loss, or None if it is not finite."""
    with ranks.together():
        number = None if loss is None else float(loss.detach() if isinstance(loss, torch.Tensor) else loss)
    losses = [each for each in ranks.gather(number) if each is not None]
    return sum(losses) / len(losses) if losses and math.isfinite(sum(losses)) else None


def _checked_step(step: int) -> int:
    if not isinstance(step, int) or isinstance(step, bool) or not 0 <= step < 1 << 63:
        raise ValueError(f"`step` must be a non-negative integer, got {step!r}")
    return step
