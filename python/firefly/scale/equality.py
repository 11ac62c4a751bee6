"""The moments at which a run checks that it equals the run in one process."""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from .ddp import DistributedDataParallel, inner
from .methods import only_for, pending_call
from .plan import Plan
from .replicas import require_equal_replicas, require_same_batch
from .router_loss import share_router_load
from .tree import count_samples
from .trial import Forward, Trial
from .weighting import Weighting
from .world import is_dry_run

__all__ = ["EqualityChecks"]

# After the first step, the ranks compare their weights and batches once in so many steps.
_INTERVAL = 100
# A model may begin to mix samples at any step. The trial takes as long as two small steps, so its intervals grow: it runs
# in steps 1, 4, 16 and so on, then once in so many steps, and in the last step of each loop that is not much shorter.
_MAX_TRIAL_INTERVAL, _LONG_LOOP = 2000, 200


class EqualityChecks:
    """Checks one sharded model. With `exact=False`, it only compares the ranks' parameters and batches."""

    def __init__(
        self, parts: Sequence[nn.Module], plan: Plan, mesh: DeviceMesh, device: torch.device, weighting: Weighting
    ) -> None:
        self._parts, self._plan, self._mesh, self._weighting = parts, plan, mesh, weighting
        self.updates = 0
        """The number of optimizer steps."""
        self._compare_batch = plan.tensor_ranks * plan.pp > 1 and not is_dry_run()
        self._trial = None
        # The number of optimizer steps from which the next trial is due.
        self._next_trial = math.inf if is_dry_run() else 0
        if weighting.rules.exact and (plan.dp > 1 or plan.pp > 1 or plan.microbatch):
            self._trial = Trial(parts, plan, mesh["dp"].get_group(), device, weighting)
            for part in parts:
                share_router_load(inner(part), weighting.global_sum)
                if isinstance(part, DistributedDataParallel):
                    # Copying rank 0's buffers would hide that they differ, and overwrite each rank's own state.
                    part.broadcast_buffers = False
        if plan.pp == 1 and (self._trial or self._compare_batch):
            parts[0].register_forward_pre_hook(only_for(parts[0], self._before_forward), with_kwargs=True, prepend=True)

    def before_step(self, batch: Any, pieces: Sequence[int], forward: Forward, pipeline: Any) -> None:
        """Checks a batch of `Run.step`, whose microbatches have `pieces` samples. This is a collective."""
        self._check_batch(batch)
        if self._trial:
            microbatched = len(pieces) > 1 or (self._plan.pp > 1 and self._plan.dp > 1)
            self._trial.batch_norms.microbatched = microbatched
            if (microbatched or self._plan.dp > 1) and self._take_trial():
                # Microbatches are always cut along the first dimension.
                moved = not microbatched and self._has_time_first_layers()
                if pipeline:
                    pipeline.engine.settle()
                self._trial.run(batch, sum(pieces), max(pieces), forward, self._weighting.size, moved)
                self._weighting.rules.require_separable()
                if self._weighting.batch is None and not self.updates:
                    self._weighting.rules.require_distinct(batch, self._mesh["dp"].get_group())

    def before_last_batch(self, steps: int) -> None:
        """Asks for a trial at the end of a loop of so many steps."""
        if steps >= min(self.updates / 10, _LONG_LOOP) and not is_dry_run():
            self._next_trial = 0

    def after_update(self) -> None:
        """Compares the ranks after an optimizer step. This is a collective."""
        self.updates += 1
        if self.updates % _INTERVAL == 0:
            self._compare_batch = self._plan.tensor_ranks * self._plan.pp > 1
        if self.updates % _INTERVAL == 1 and self._plan.dp > 1 and not is_dry_run():
            require_equal_replicas(self._parts, self._plan, self._mesh, buffers=self._weighting.rules.exact)

    def _has_time_first_layers(self) -> bool:
        return any(getattr(each, "batch_first", True) is False for part in self._parts for each in part.modules())

    def _take_trial(self) -> bool:
        """Returns whether a trial is due, and if so plans the next."""
        if due := self.updates >= self._next_trial:
            self._next_trial = self.updates + min(3 * (self.updates + 1), _MAX_TRIAL_INTERVAL)
        return due

    def _check_batch(self, batch: Any) -> None:
        if self._compare_batch:
            self._compare_batch = False
            require_same_batch(batch, self._plan, self._mesh)

    @torch.compiler.disable
    def _before_forward(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        """Checks the model's arguments in a custom loop, which does not divide them into microbatches."""
        if self._weighting.automatic and self._weighting.mixing:
            self._weighting.mixing.pause((args, kwargs))
        if not self._weighting.automatic or not torch.is_grad_enabled():
            return
        self._check_batch((args, kwargs))
        if not self._trial:
            return
        self._trial.batch_norms.microbatched = self._plan.reproducible
        if not (self._plan.dp > 1 or self._plan.reproducible) or not self._take_trial():
            return
        loaded, mixing, call = self._weighting.batch, self._weighting.mixing, pending_call(inner(model))
        time_first = self._has_time_first_layers()
        if loaded is None and time_first:
            # Only `Run.batches` could tell which dimension has the samples.
            return

        def forward(arguments: Any, context: Any) -> Any:
            with context():
                return call(*arguments[0], **arguments[1])

        samples = loaded[1] if loaded else count_samples((args, kwargs))
        moved = time_first or bool(mixing and mixing.transposed)
        self._trial.run((args, kwargs), samples, samples, forward, self._weighting.call_size, moved)
