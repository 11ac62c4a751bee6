"""The pipeline engine: Firefly's schedules on torch's stages and action runtime."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import _Action, _ComputationType, _PipelineScheduleRuntime

from firefly._torch_versions import since

from .dataflow import separable
from .dualpipe import run_pair
from .experts import divided_experts
from .overlap import Overlap
from .plan import PlanError
from .replay import Call, Route
from .routes import Router
from .schedule import Action, Schedule, play
from .stages import layout, runner, ties
from .tree import local, tensors
from .world import gather, is_dry_run

__all__ = ["Engine"]

# The number of batch shapes with a cached runtime. A new shape costs the forward pass of one extra microbatch.
_MAX_CACHED_RUNTIMES = 64
# With these settings, Hugging Face models collect a tensor from every layer.
_COLLECTED_OUTPUTS = ("output_router_logits", "output_hidden_states", "output_attentions")


class Engine:
    """Runs this rank's pipeline stages for any number of microbatches of any shape."""

    def __init__(
        self,
        parts: Sequence[nn.Module],
        group: dist.ProcessGroup,
        schedule: Callable[[int, int], Schedule],
        replicas: dist.ProcessGroup | None = None,
    ) -> None:
        """Synchronises tied parameters between the stages.

        parts     the stages from `stages.split`, in order, optionally wrapped by `fully_shard`
        group     the ranks of this pipeline
        replicas  the ranks with the same stages, over which gradients are averaged; FSDP modules do that themselves
        """
        self._parts, self._group, self.schedule = list(parts), group, schedule
        self._replicas = replicas
        self._trainable, self._settings = self._requires_grad(), layout(parts[0]).settings
        self._settings.remember()
        self._runtimes: dict[Any, tuple[_PipelineScheduleRuntime, list[_Stage]]] = {}
        self._device = next((p.device for part in parts for p in part.parameters()), torch.device("cpu"))
        self.ranks = schedule(group.size(), 1).ranks()
        """The rank of each stage."""
        self.router = Router(parts, self.ranks, group, replicas, self._device)
        self._exchanges = any(gather(bool(divided_experts(*parts)), group))
        # Whether the passes themselves contain collectives of the replicas.
        self._coupled = self._exchanges or isinstance(parts[0], FSDPModule)
        # Without an all-to-all to hide, a pair of passes would only delay the result of the first.
        self._overlap = Overlap(self._device) if self._exchanges and schedule(2, 4).paired else None
        for part in parts:
            runner(part).device = self._device
            runner(part).substitute()
            if isinstance(part, FSDPModule):
                # The runtime gathers parameters once per stage, not per pass. A split backward pass would not find
                # resharded parameters, and would leave no gradients.
                part.set_reshard_after_forward(False)
        with torch.no_grad():
            for first, param, other in self._tied(lambda param: param):
                if not first:
                    local(param).copy_(other)

    def prepare(self, calls: Sequence[Call], evaluate: bool = False) -> list[list[Call]]:
        """Returns the calls in groups of one shape, and builds a runtime for each group that is new."""
        cuts = {at for at in range(1, len(calls)) if _shapes(calls[at]) != _shapes(calls[at - 1])}
        replicas = self._replicas if not is_dry_run() and (self._coupled or not evaluate) else None
        rounds, missing = len(cuts) + 1, self._key(calls, evaluate) not in self._runtimes
        if replicas is not None and replicas.size() > 1:
            # Trial runs contain collectives, so all replicas make them if one has to.
            state = torch.tensor([rounds, missing], device=self._device)
            dist.all_reduce(state, dist.ReduceOp.MAX, group=replicas)
            rounds, missing = state.tolist()
            if rounds > 1:
                cuts = self._align(cuts, len(calls), replicas) if self._coupled else cuts
        bounds = [0, *sorted(cuts), len(calls)]
        groups = [list(calls[begin:end]) for begin, end in pairwise(bounds)]
        keys = [self._key(group, evaluate) for group in groups]
        if rounds > 1:
            mine = len(groups), any(key not in self._runtimes for key in keys)
            rounds, missing = map(max, zip(*(gather(mine, replicas) if replicas else [mine]), strict=True))
        for at in range(rounds if missing else 0):
            group, key = groups[at % len(groups)], keys[at % len(groups)]
            with torch.set_grad_enabled(not evaluate), torch.compiler.set_stance("force_eager"):
                routes = self.router.find(group[0], together=replicas is not None)
            if key not in self._runtimes:
                self._runtimes[key] = self._build(routes, len(group), evaluate)
        while len(self._runtimes) > max(_MAX_CACHED_RUNTIMES, len(keys)):
            del self._runtimes[next(key for key in self._runtimes if key not in keys)]
        return groups

    def _align(self, cuts: set[int], calls: int, replicas: dist.ProcessGroup) -> set[int]:
        """Returns where to cut this rank's calls, so that the collectives of each group match the other replicas'."""
        everyone = gather((cuts, calls), replicas)
        if len({count for _, count in everyone}) == 1:
            return set().union(*(some for some, _ in everyone))
        most = max(len(some) for some, _ in everyone)
        if any(count <= most for _, count in everyone):
            raise PlanError(
                "pp with zero cannot train this batch: one rank has fewer microbatches than another has shapes of "
                "microbatches. Choose a batch size that dp divides, and pass drop_last=True to run.batches"
            )
        return cuts | set([at for at in range(1, calls) if at not in cuts][: most - len(cuts)])

    def train(self, calls: Sequence[Call]) -> list[torch.Tensor]:
        """Runs forward and backward, and adds the gradient of the summed losses to `.grad`. Each call's `finish`
        computes its loss. Only the last rank gets the losses."""
        losses: list[torch.Tensor] = []
        self._follow_changes()
        several = self.prepare(calls)
        self.router.lend()
        for at, same_shape in enumerate(several):
            runtime, parts = self._runtime(same_shape, evaluate=False)
            for part in parts:
                part.replicas = self._replicas if at == len(several) - 1 else None
            some: list[torch.Tensor] = []
            with self._overlap.enabled() if self._overlap else nullcontext():
                runtime.step(**self._inputs(same_shape), losses=some)
            losses += some
            for part in parts:
                part.end_reduction()
            self.router.share_statistics(parts[0].statistics)
        self._settings.remember()
        self.router.return_gradients()
        for _, param, other in self._tied(_gradient):
            # A parameter that neither stage used has no gradient, as in one process.
            if param.grad is not None or other.any():
                param.grad = torch.zeros_like(param) if param.grad is None else param.grad
                local(param.grad).add_(other)
        return losses

    def evaluate(self, calls: Sequence[Call]) -> None:
        """Runs forward only. On the last rank, each call's `finish` receives the output."""
        self._follow_changes()
        several = self.prepare(calls, evaluate=True)
        self.router.lend()
        for same_shape in several:
            runtime, parts = self._runtime(same_shape, evaluate=True)
            with torch.no_grad():
                runtime.eval(**self._inputs(same_shape))
            self.router.share_statistics(parts[0].statistics)
        self._settings.remember()

    @contextmanager
    def settled(self) -> Iterator[None]:
        """The context of a trial, which restores the stages' attributes and must not undo the script's changes."""
        self._follow_changes()
        self._settings.remember()
        yield
        self._follow_changes()
        self._settings.remember()

    def _requires_grad(self) -> list[bool]:
        return [param.requires_grad for part in self._parts for param in part.parameters()]

    def _follow_changes(self) -> None:
        """Discards the routes if the script has switched a setting, or frozen or unfrozen a parameter, in any stage."""
        before, self._trainable, switched = self._trainable, self._requires_grad(), self._settings.spread()
        changed = torch.tensor(int(switched or before != self._trainable), device=self._device)
        dist.all_reduce(changed, group=self._group)
        if not is_dry_run() and changed:
            self._runtimes.clear()

    def _tied(self, part_of: Callable[[nn.Parameter], Any]) -> Iterator[tuple[bool, nn.Parameter, torch.Tensor]]:
        """Yields, for each parameter tied to one on another rank: whether this stage comes first, the parameter, and
        the other rank's `part_of` it."""
        rank = self._group.rank()
        for tie in ties(self._parts[0]):
            if rank in (ranks := [self.ranks[stage] for stage in tie.stages]):
                at = ranks.index(rank)
                param = self.router.parts[tie.stages[at]].get_parameter(tie.names[at])
                if (whole := part_of(param)) is None:
                    continue
                mine = local(whole)
                other = torch.empty_like(mine)
                sent = dist.isend(mine, group=self._group, group_dst=ranks[1 - at])
                dist.recv(other, group=self._group, group_src=ranks[1 - at])
                if sent is not None:
                    sent.wait()
                yield at == 0, param, other

    def _inputs(self, calls: Sequence[Call]) -> dict[str, Any]:
        # The real targets are in the calls. torch needs placeholders to infer shapes.
        if not since(14):
            return {"calls": calls, "target": torch.zeros(len(calls)), "return_outputs": False}
        return {
            "kwarg_mbs": [{"call": call} for call in calls],
            "target_mbs": [torch.zeros(())] * len(calls),
            "return_outputs": False,
        }

    def _key(self, calls: Sequence[Call], evaluate: bool) -> tuple[Any, ...]:
        """Each of torch's runtimes supports one microbatch count and one shape."""
        model = self._parts[0]
        settings = [bool(getattr(getattr(model, "config", None), name, None)) for name in _COLLECTED_OUTPUTS]
        # An evaluation has no context. That of a trial enables gradients, which changes the stages' results.
        return len(calls), evaluate, calls[0].autocast is nullcontext, model.training, *settings, _shapes(calls[0])

    def _runtime(self, calls: Sequence[Call], evaluate: bool) -> tuple[_PipelineScheduleRuntime, "list[_Stage]"]:
        """Returns the runtime that `prepare` has built, and selects its routes."""
        key = self._key(calls, evaluate)
        for stage in self._runtimes[key][1]:
            runner(stage.submod).route = stage.route
        return self._runtimes[key]

    def _build(self, routes: list[Route], microbatches: int, evaluate: bool) -> tuple[Any, "list[_Stage]"]:
        schedule = self.schedule(self._group.size(), microbatches)
        play(schedule)
        given = [(), *map(_examples, routes)]
        mine = []
        for stage, part in self.router.parts.items():
            shapes: dict[str, Any] = {"input_args": given[stage], "output_args": given[stage + 1]}
            mine.append(_Stage(part, stage, schedule.stages, self._device, group=self._group, **shapes))
            actions = schedule.actions[self._group.rank()]
            mine[-1].halved = {each.microbatch: False for each in actions if (each.kind, each.stage) == ("I", stage)}
            mine[-1].route, mine[-1].statistics = routes[stage], routes[-1].statistics
        runtime = _Runtime(mine, microbatches, loss_fn=lambda loss, target: loss, scale_grads=False)
        paired = schedule.paired if self._overlap and not evaluate else frozenset()
        runtime.pipeline_order = {rank: _torch_actions(some, paired) for rank, some in enumerate(schedule.actions)}
        runtime._prepare_schedule_with_comms(runtime.pipeline_order)
        if self._overlap:
            runtime.register_custom_function(_ComputationType.OVERLAP_F_B, partial(run_pair, self._overlap))
        return runtime, mine


def _gradient(param: nn.Parameter) -> torch.Tensor | None:
    """Returns zeros for an unused parameter, and None for a frozen one."""
    return torch.zeros_like(param) if param.grad is None and param.requires_grad else param.grad


def _examples(route: Route) -> tuple[torch.Tensor, ...]:
    """Returns tensors like those that a stage passes on. If that is its loss or nothing, they are one scalar."""
    slots = [route.slots[slot] for slot in route.sent]
    like = [
        torch.empty(each.shape, dtype=each.dtype, requires_grad=each.requires_grad, device="meta") for each in slots
    ]
    return tuple(like) or (torch.empty((), device="meta"),)


def _shapes(call: Call) -> tuple[Any, ...]:
    """Returns what determines the calls and shapes in a microbatch's forward pass."""
    shapes = [(each.shape, each.dtype) for each in tensors((call.args, call.kwargs))]
    return *shapes, *((key, each if isinstance(each, bool) else each is None) for key, each in call.kwargs.items())


class _OldRuntime(_PipelineScheduleRuntime):
    """Adds what torch's runtime has since 2.14."""

    def _split_inputs(self, args: Any, kwargs: Any = None) -> Any:
        return [()] * len(kwargs["calls"]), [{"call": call} for call in kwargs["calls"]]


_Runtime = _PipelineScheduleRuntime if since(14) else _OldRuntime


class _Stage(PipelineStage):
    """A stage that averages its gradients with its replicas while other stages still compute.

    DistributedDataParallel cannot do this, because its hooks miss a split backward pass.
    """

    replicas: dist.ProcessGroup | None = None
    route: Route
    statistics: list[tuple[int, str]]
    halved: dict[int, bool]
    """The microbatches whose backward pass the schedule splits, and whether their current graph allows that."""
    _reductions: Sequence[tuple[Any, int, list[torch.Tensor]]] = ()

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._microbatch = fwd_chunk_id
        with _plan_errors():
            return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def forward_maybe_with_nosync(self, *args: Any, **kwargs: Any) -> Any:
        output, run = super().forward_maybe_with_nosync(*args, **kwargs), runner(self.submod)
        if self._microbatch in self.halved:
            # The second half covers only the stage's own parameters, and would recompute the layers for each.
            whole = run.borrowed or run.recomputes or run.checkpointed
            self.halved[self._microbatch] = not whole and separable(list(tensors(output)), args)
        return output

    def backward_one_chunk(
        self, bwd_chunk_id: int, loss: Any = None, full_backward: bool = True, last_backward: bool = False
    ) -> None:
        with _plan_errors():
            super().backward_one_chunk(bwd_chunk_id, loss, not self.halved.get(bwd_chunk_id), last_backward)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, last_backward: bool = False) -> None:
        if self.halved[bwd_chunk_id]:
            super().backward_weight_one_chunk(bwd_chunk_id, last_backward)

    def get_local_bwd_output(self, mb_index: int) -> Any:
        # In an evaluation, torch also asks for the gradients between two stages of one rank.
        return super().get_local_bwd_output(mb_index) if self.has_backward else None

    def set_local_bwd_input(self, next_stage_bwd_outputs: Any, mb_index: int) -> None:
        if self.has_backward:
            super().set_local_bwd_input(next_stage_bwd_outputs, mb_index)

    def _post_metadata_inference_cleanup(self) -> None:
        """torch infers no shapes here, and would discard the sharded gradients of this step's other shapes."""

    def perform_reduce_grad(self, grad_scale_factor: int) -> None:
        if self.replicas is None or isinstance(self.submod, FSDPModule):
            super().perform_reduce_grad(grad_scale_factor)
            return
        groups: dict[dist.ProcessGroup, list[torch.Tensor]] = {}
        experts = {param: each.replicas for each in divided_experts(self.submod) for param in each.parameters()}
        for param in self.submod.parameters():
            group = experts.get(param) or self.replicas
            if param.requires_grad and group.size() > 1:
                # A rank must join the all-reduce even for parameters that it did not use.
                param.grad = torch.zeros_like(param) if param.grad is None else param.grad
                groups.setdefault(group, []).append(local(param.grad))
        self._reductions = [(_all_reduce(grads, group), group.size(), grads) for group, grads in groups.items()]

    def end_reduction(self) -> None:
        for work, size, grads in self._reductions:
            work.wait()
            for grad in grads:
                grad.div_(size)
        self._reductions = ()


@contextmanager
def _plan_errors() -> Iterator[None]:
    """Keeps the message of a `PlanError`, which torch would replace with a description of the microbatch."""
    try:
        yield
    except RuntimeError as error:
        if isinstance(error.__cause__, PlanError):
            raise error.__cause__ from None
        raise


def _all_reduce(tensors: list[torch.Tensor], group: dist.ProcessGroup) -> Any:
    with dist._coalescing_manager(group=group, async_ops=True) as work:
        for tensor in tensors:
            dist.all_reduce(tensor, group=group)
    return work


def _torch_actions(actions: Sequence[Action], paired: frozenset[Action]) -> list[_Action | None]:
    found: list[_Action | None] = []
    for previous, action in zip([None, *actions], actions, strict=False):
        own = _Action(action.stage, _ComputationType(action.kind), action.microbatch)
        if previous in paired and (forward := found.pop()):
            own = _Action(-1, _ComputationType.OVERLAP_F_B, None, (forward, own))
        found.append(own)
    return found
