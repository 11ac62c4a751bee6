"""The pipeline engine: Firefly's schedules on torch's stages and action runtime."""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import _Action, _ComputationType, _PipelineScheduleRuntime

from firefly._torch_versions import since

from .experts import divided_experts
from .schedule import Action, Schedule, play
from .stages import Call, check_call, ties
from .tree import local, tensors

__all__ = ["Engine"]

# The number of batch shapes with a cached runtime. A new shape costs the passes of one extra microbatch.
_MAX_CACHED_RUNTIMES = 64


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
        self._runtimes: dict[Any, tuple[_PipelineScheduleRuntime, list[_Stage]]] = {}
        self.stage_outputs: Callable[[Call], Sequence[torch.Tensor]] | None = None
        """Returns each stage's output for a microbatch without communication. If None, torch asks the other ranks."""
        for part in parts:
            if isinstance(part, FSDPModule):
                # The runtime gathers parameters once per stage, not per pass. A split backward pass would not find
                # resharded parameters, and would leave no gradients.
                part.set_reshard_after_forward(False)
        with torch.no_grad():
            for first, mine, other in self._tied(lambda param: param):
                if not first:
                    mine.copy_(other)
        self._device = next((p.device for part in parts for p in part.parameters()), torch.device("cpu"))

    def prepare(self, calls: Sequence[Call]) -> None:
        """Builds the runtimes for these shapes ahead of `train`."""
        for same_shape in _group_by_shape(calls):
            self._runtime(same_shape, evaluate=False)

    def train(self, calls: Sequence[Call]) -> list[torch.Tensor]:
        """Runs forward and backward, and adds the gradient of the summed losses to `.grad`. Each call's `finish`
        computes its loss. Only the last rank gets the losses."""
        losses: list[torch.Tensor] = []
        several = _group_by_shape(calls)
        for at, same_shape in enumerate(several):
            runtime, parts = self._runtime(same_shape, evaluate=False)
            for part in parts:
                part.replicas = self._replicas if at == len(several) - 1 else None
            some: list[torch.Tensor] = []
            runtime.step(**self._inputs(same_shape), losses=some)
            losses += some
            for part in parts:
                part.end_reduction()
        for _, grad, other in self._tied(lambda param: param.grad):
            grad.add_(other)
        return losses

    def evaluate(self, calls: Sequence[Call]) -> None:
        """Runs forward only. On the last rank, each call's `finish` receives the output."""
        for same_shape in _group_by_shape(calls):
            runtime, _ = self._runtime(same_shape, evaluate=True)
            with torch.no_grad():
                runtime.eval(**self._inputs(same_shape))

    def _tied(self, part_of: Callable[[nn.Parameter], Any]) -> Iterator[tuple[bool, torch.Tensor, torch.Tensor]]:
        """Yields, for each parameter tied to one on another rank: whether this stage comes first, the local tensor
        and the remote tensor."""
        size, rank = self._group.size(), self._group.rank()
        for tie in ties(self._parts[0]):
            ranks = [stage % size for stage in tie.stages]
            # Two stages on one rank share the parameter object.
            if rank in ranks and ranks[0] != ranks[1]:
                at = ranks.index(rank)
                whole = part_of(self._parts[tie.stages[at] // size].get_parameter(tie.names[at]))
                if whole is None:  # a frozen parameter has no gradient
                    continue
                mine = local(whole)
                other = torch.empty_like(mine)
                sent = dist.isend(mine, group=self._group, group_dst=ranks[1 - at])
                dist.recv(other, group=self._group, group_src=ranks[1 - at])
                if sent is not None:
                    sent.wait()
                yield at == 0, mine, other

    def _inputs(self, calls: Sequence[Call]) -> dict[str, Any]:
        # The real targets are in the calls. torch needs placeholders to infer shapes.
        if not since(14):
            return {"calls": calls, "target": torch.zeros(len(calls)), "return_outputs": False}
        return {
            "kwarg_mbs": [{"call": call} for call in calls],
            "target_mbs": [torch.zeros(())] * len(calls),
            "return_outputs": False,
        }

    def _runtime(self, calls: Sequence[Call], evaluate: bool) -> tuple[_PipelineScheduleRuntime, "list[_Stage]"]:
        """Returns a cached runtime. Each of torch's runtimes supports one microbatch count and one shape."""
        check_call(self._parts[0], calls[0])
        key = len(calls), evaluate, _shapes(calls[0])
        if key not in self._runtimes:
            ranks, rank = self._group.size(), self._group.rank()
            schedule = self.schedule(ranks, len(calls))
            play(schedule)
            given = [(), *((each,) for each in self.stage_outputs(calls[0]))] if self.stage_outputs else None
            mine = []
            for stage, part in zip(range(rank, schedule.stages, ranks), self._parts, strict=True):
                known: dict[str, Any] = {"input_args": given[stage], "output_args": given[stage + 1]} if given else {}
                mine.append(_Stage(part, stage, schedule.stages, self._device, group=self._group, **known))
            runtime = _Runtime(mine, len(calls), loss_fn=lambda loss, target: loss, scale_grads=False)
            runtime.pipeline_order = dict(enumerate(map(_torch_actions, schedule.actions)))
            runtime._prepare_schedule_with_comms(runtime.pipeline_order)
            if len(self._runtimes) == _MAX_CACHED_RUNTIMES:
                del self._runtimes[next(iter(self._runtimes))]
            self._runtimes[key] = runtime, mine
        return self._runtimes[key]


def _shapes(call: Call) -> tuple[torch.Size, ...]:
    return tuple(each.shape for each in tensors((call.args, call.kwargs)))


def _group_by_shape(calls: Sequence[Call]) -> list[list[Call]]:
    """Groups consecutive calls of the same shape."""
    return [list(same_shape) for _, same_shape in groupby(calls, _shapes)]


class _OldRuntime(_PipelineScheduleRuntime):
    """Adds what torch's runtime has since 2.14."""

    def _split_inputs(self, args: Any, kwargs: Any = None) -> Any:
        return [()] * len(kwargs["calls"]), [{"call": call} for call in kwargs["calls"]]

    def _initialize_stages(self, *args: Any, **kwargs: Any) -> None:
        # Shape inference runs a microbatch, which must not count towards running statistics or the load of experts.
        modules = [] if self._stages_forward_initialized else [stage.submod for stage in self._stages]
        saved = [(buffer, buffer.clone()) for module in modules for buffer in module.buffers()]
        super()._initialize_stages(*args, **kwargs)
        with torch.no_grad():
            for buffer, value in saved:
                buffer.copy_(value)


_Runtime = _PipelineScheduleRuntime if since(14) else _OldRuntime


class _Stage(PipelineStage):
    """A stage that averages its gradients with its replicas while other stages still compute.

    DistributedDataParallel cannot do this, because its hooks miss a split backward pass.
    """

    replicas: dist.ProcessGroup | None = None
    _reductions: Sequence[tuple[Any, int, list[torch.Tensor]]] = ()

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


def _all_reduce(tensors: list[torch.Tensor], group: dist.ProcessGroup) -> Any:
    with dist._coalescing_manager(group=group, async_ops=True) as work:
        for tensor in tensors:
            dist.all_reduce(tensor, group=group)
    return work


def _torch_actions(actions: Sequence[Action]) -> list[_Action | None]:
    # In a split backward pass, torch 2.12 counts the gradient of a module twice if a stage calls it twice.
    kinds = {} if since(13) else {"I": "B", "W": None}
    return [
        _Action(action.stage, _ComputationType(kind), action.microbatch)
        for action in actions
        if (kind := kinds.get(action.kind, action.kind))
    ]
