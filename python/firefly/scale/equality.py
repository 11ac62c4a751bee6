"""The moments at which a run checks that it equals the run in one process."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from .ddp import DistributedDataParallel, inner
from .methods import only_for, pending_call
from .passes import Microbatches
from .plan import Plan
from .replicas import require_equal_replicas, require_same_batch
from .router_loss import share_router_load
from .signatures import Signature
from .step import current_autocast
from .tree import count_samples
from .trial import Forward, Trial
from .weighting import Weighting
from .world import is_dry_run

__all__ = ["EqualityChecks"]

# After the first step, the ranks compare their weights and batches once in so many steps.
_INTERVAL = 100
# A model may begin to mix samples at any step. The trial takes as long as two small steps, so its intervals grow: it runs
# in steps 1, 4, 16 and so on, then once in so many steps, and after each loop that is not much shorter.
_MAX_TRIAL_INTERVAL, _LONG_LOOP = 2000, 200
# It also runs after a step with a new signature. That of a model with experts changes all the time, so there are only so
# many such trials, and one more in each interval. A model that draws random numbers gets several at once.
_MAX_EXTRA_TRIALS, _MAX_RANDOM_TRIALS, _MAX_SIGNATURES = 16, 8, 1000


class EqualityChecks:
    """Checks one sharded model. With `exact=False`, it only compares the ranks' parameters and batches."""

    def __init__(
        self, parts: Sequence[nn.Module], plan: Plan, mesh: DeviceMesh, device: torch.device, weighting: Weighting
    ) -> None:
        self._parts, self._plan, self._mesh, self._device, self._weighting = parts, plan, mesh, device, weighting
        self.updates = 0
        """The number of optimizer steps."""
        self._is_dry_run = is_dry_run()
        self._compare_batch = plan.tensor_ranks * plan.pp > 1 and not self._is_dry_run
        self._trial = None
        # The trial on the latest batch, and the numbers of optimizer steps before the last trial and the next.
        self._latest: Callable[[], bool] | None = None
        self._last_trial = self._next_trial = self._extra_trials = 0
        self._signatures: set[Any] = set()
        self._signature: Signature | None = None
        self.has_changed = False
        """Whether this rank has seen a new signature that the others do not know of."""
        self._any_changed = self._is_requested = self._was_tried = False
        if weighting.rules.exact and (plan.dp > 1 or plan.pp > 1 or plan.microbatch):
            self._trial = Trial(parts, plan, mesh["dp"].get_group(), device, weighting)
            for part in parts:
                share_router_load(inner(part), weighting.global_sum)
                if isinstance(part, DistributedDataParallel):
                    # Copying rank 0's buffers would hide that they differ, and overwrite each rank's own state.
                    part.broadcast_buffers = False
        if plan.pp == 1 and (self._trial or self._compare_batch):
            parts[0].register_forward_pre_hook(only_for(parts[0], self._before_forward), with_kwargs=True, prepend=True)
            # The marks that a later hook puts on the outputs of some steps are no part of the signature.
            model = inner(parts[0])
            model.register_forward_hook(only_for(model, self._after_forward), prepend=True, always_call=True)

    @contextmanager
    def step(
        self, batch: Any, microbatches: Microbatches, pieces: Sequence[int], forward: Forward, pipeline: Any
    ) -> Iterator[Microbatches]:
        """The context of the passes of `Run.step`, whose microbatches have `pieces` samples. This is a collective."""
        self._check_batch(batch)
        trial, microbatched = self._trial, len(pieces) > 1 or (self._plan.pp > 1 and self._plan.dp > 1)
        if trial:
            trial.batch_norms.microbatched = microbatched
        if not trial or not (microbatched or self._plan.dp > 1) or self._skips_trials():
            yield microbatches
            return

        def run_trial() -> bool:
            with pipeline.engine.settled() if pipeline else _resharded(self._parts):
                # Microbatches are always cut along the first dimension.
                moved = not microbatched and self._has_time_first_layers()
                is_random = trial.run(batch, sum(pieces), max(pieces), forward, self._weighting.size, moved)
            self._weighting.rules.require_separable()
            return is_random

        self._begin(run_trial)
        if self._weighting.batch is None and not self.updates:
            self._weighting.rules.require_distinct(batch, self._mesh["dp"].get_group())
        signature = Signature(microbatches[0][0], trial.has_compiled_code)
        try:
            yield [(each, trial.state.rewinding(seed)) for each, seed in microbatches]
        finally:
            self._end(signature)

    def share_change(self, any_changed: bool) -> None:
        """Takes the maximum of `has_changed` over the data-parallel ranks."""
        self._any_changed |= any_changed
        self.has_changed &= not any_changed

    def after_update(self) -> None:
        """Compares the ranks after an optimizer step. This is a collective."""
        self.updates += 1
        if self.updates % _INTERVAL == 0:
            self._compare_batch = self._plan.tensor_ranks * self._plan.pp > 1
        if self.updates % _INTERVAL == 1 and self._plan.dp > 1 and not self._is_dry_run:
            require_equal_replicas(self._parts, self._plan, self._mesh, buffers=self._weighting.rules.exact)
        if self._latest and self._may_try_again():
            changed, self._any_changed = self._any_changed, False
            if self._plan.tensor_ranks * self._plan.pp > 1:
                dist.all_reduce(everyone := torch.tensor(float(changed), device=self._device), dist.ReduceOp.MAX)
                changed = not self._is_dry_run and bool(everyone)
            self._is_requested |= changed

    def after_batch(self) -> None:
        """Runs the trials that a new signature has asked for, while the script's settings are those of that step."""
        for _ in range(_MAX_RANDOM_TRIALS):
            if self._latest and self._is_requested and self._may_try_again():
                self._extra_trials, self._last_trial = self._extra_trials + 1, self.updates - 1
                self._is_requested = self._latest()
        self._is_requested = False

    def after_loop(self, steps: int) -> None:
        """Runs the trial at the end of a loop of so many steps."""
        if self._latest and self.updates > self._last_trial + 1 and steps >= min(self.updates / 10, _LONG_LOOP):
            self._last_trial = self.updates - 1
            self._latest()

    def _skips_trials(self) -> bool:
        """A dry run has no values for a trial, but counts the bytes by which the ranks agree on the next one."""
        if self._is_dry_run:
            self._latest = lambda: False
        return self._is_dry_run

    def _may_try_again(self) -> bool:
        return self._extra_trials < _MAX_EXTRA_TRIALS + self.updates // _MAX_TRIAL_INTERVAL

    def _begin(self, run_trial: Callable[[], bool]) -> None:
        """Takes the trial for the next forward pass, and runs it if it is due."""
        self._latest = run_trial
        # A loop over the script's own loader has no end of a batch.
        self.after_batch()
        self._was_tried = self.updates >= self._next_trial
        if self._was_tried:
            self._last_trial = self.updates
            self._next_trial = self.updates + min(3 * (self.updates + 1), _MAX_TRIAL_INTERVAL)
            run_trial()

    def _end(self, signature: Signature) -> None:
        if (found := signature.finish()) not in self._signatures and len(self._signatures) < _MAX_SIGNATURES:
            self._signatures.add(found)
            self.has_changed |= not self._was_tried

    def _has_time_first_layers(self) -> bool:
        return any(getattr(each, "batch_first", True) is False for part in self._parts for each in part.modules())

    def _check_batch(self, batch: Any) -> None:
        if self._compare_batch:
            self._compare_batch = False
            require_same_batch(batch, self._plan, self._mesh)

    def _before_forward(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        """Checks the model's arguments in a custom loop, which does not divide them into microbatches."""
        trial, loaded, mixing = self._trial, self._weighting.batch, self._weighting.mixing
        if self._weighting.automatic and mixing:
            mixing.pause((args, kwargs))
        if not self._weighting.automatic or not torch.is_grad_enabled():
            return
        self._check_batch((args, kwargs))
        if trial:
            trial.batch_norms.microbatched = self._plan.reproducible
        if not trial or not (self._plan.dp > 1 or self._plan.reproducible) or self._skips_trials():
            return
        call, autocast = pending_call(inner(model)), current_autocast(self._device)
        samples, transposed = loaded[1] if loaded else count_samples((args, kwargs)), mixing and mixing.transposed

        def forward(arguments: Any, context: Any) -> Any:
            with autocast(), context():
                return call(*arguments[0], **arguments[1])

        def run_trial() -> bool:
            # Only `Run.batches` could tell which dimension has the samples.
            if (time_first := self._has_time_first_layers()) and loaded is None:
                return False
            with _resharded(self._parts):
                moved = time_first or bool(transposed)
                return trial.run((args, kwargs), samples, samples, forward, self._weighting.call_size, moved)

        self._begin(run_trial)
        self._signature = self._signature or Signature((args, kwargs), trial.has_compiled_code)

    def _after_forward(self, *_: Any) -> None:
        if self._signature and self._weighting.automatic:
            self._end(self._signature)
            self._signature = None


@contextmanager
def _resharded(parts: Sequence[nn.Module]) -> Iterator[None]:
    """A forward pass without a backward pass leaves gathered weights, which the script must not see."""
    yield
    for unit in (each for part in parts for each in part.modules() if isinstance(each, FSDPModule)):
        unit.reshard()
