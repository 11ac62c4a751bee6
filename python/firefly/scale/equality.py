"""The moments at which a run checks that it equals the run in one process."""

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
        if weighting.rules.exact and (plan.dp > 1 or plan.pp > 1 or plan.microbatch):
            self._trial = Trial(parts, plan, mesh["dp"].get_group(), device, weighting)
            self._trial.done = is_dry_run()
            for part in parts:
                share_router_load(inner(part), weighting.global_sum)
                if isinstance(part, DistributedDataParallel):
                    # Copying rank 0's buffers would hide that they differ, and overwrite each rank's own state.
                    part.broadcast_buffers = False
        if plan.pp == 1 and (self._trial or self._compare_batch):
            parts[0].register_forward_pre_hook(only_for(parts[0], self._before_forward), with_kwargs=True, prepend=True)

    def before_step(self, batch: Any, samples: int, pieces: Sequence[int], forward: Forward) -> None:
        """Checks a batch of `Run.step`, whose microbatches have `pieces` samples. This is a collective."""
        self._check_batch(batch)
        if self._trial:
            microbatched = len(pieces) > 1 or (self._plan.pp > 1 and self._plan.dp > 1)
            self._trial.batch_norms.microbatched = microbatched
            if not self._trial.done and (microbatched or self._plan.dp > 1):
                self._trial.run(batch, samples, max(pieces), forward, self._weighting.size)
                self._weighting.rules.require_separable()
                if self._weighting.batch is None:
                    self._weighting.rules.require_distinct(batch, self._mesh["dp"].get_group())

    def after_update(self) -> None:
        """Compares the ranks after an optimizer step. This is a collective."""
        self.updates += 1
        if self.updates % _INTERVAL == 0:
            self._compare_batch = self._plan.tensor_ranks * self._plan.pp > 1
        if self.updates % _INTERVAL == 1 and self._plan.dp > 1 and not is_dry_run():
            require_equal_replicas(self._parts, self._plan, self._mesh, buffers=self._weighting.rules.exact)

    def _check_batch(self, batch: Any) -> None:
        if self._compare_batch:
            self._compare_batch = False
            require_same_batch(batch, self._plan, self._mesh)

    @torch.compiler.disable
    def _before_forward(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        """Checks the model's arguments in a custom loop, which does not divide them into microbatches."""
        if self._weighting.automatic and self._weighting.mixing:
            self._weighting.mixing.pause((args, kwargs) if torch.is_grad_enabled() else ())
        if not self._weighting.automatic or not torch.is_grad_enabled():
            return
        self._check_batch((args, kwargs))
        if not self._trial:
            return
        self._trial.batch_norms.microbatched = self._plan.reproducible
        if self._trial.done or not (self._plan.dp > 1 or self._plan.reproducible):
            return
        loaded, call = self._weighting.batch, pending_call(inner(model))
        if loaded is None and any(getattr(each, "batch_first", True) is False for each in model.modules()):
            # Only `Run.batches` could tell which dimension has the samples.
            self._trial.done = True
            return

        def forward(arguments: Any, context: Any) -> Any:
            with context():
                return call(*arguments[0], **arguments[1])

        samples = loaded[1] if loaded else count_samples((args, kwargs))
        self._trial.run((args, kwargs), samples, samples, forward, self._weighting.call_size)
