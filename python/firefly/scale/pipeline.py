"""Pipeline parallelism for plans with `pp`, and replacements for HaiScale's pipeline classes.

    from firefly.scale.pipeline import GPipe, PipeDream, Interleaved1F1B, partition, make_subgroups

These are HaiScale's names. A run with a plan needs none of them.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map

from . import stages
from .ddp import inner
from .dualpipe import dualpipe
from .engine import Engine
from .plan import PlanError
from .schedule import Schedule, gpipe, interleaved, one_forward_one_backward, zero_bubble
from .stages import Call
from .step import Context, Part, model_call
from .tensor import full_tensors
from .tree import count_samples, map_tensors, slice_batch, tensors
from .weighting import Weights

if TYPE_CHECKING:
    from .run import Run

__all__ = [
    "GPipe",
    "Interleaved1F1B",
    "PipeDream",
    "Pipeline",
    "PipelineCallError",
    "make_subgroups",
    "partition",
    "split",
]

SCHEDULES: dict[str, Callable[[int, int], Schedule]] = {
    "gpipe": gpipe,
    "1f1b": one_forward_one_backward,
    "interleaved": interleaved,
    "zero-bubble": zero_bubble,
    "dualpipe": dualpipe,
}


class PipelineCallError(PlanError, RuntimeError):
    """A direct call, with gradients, of a model that is split into pipeline stages."""


class PipelineMethodError(PlanError, AttributeError):
    """A method other than `forward` of a model that is split into pipeline stages."""


def split(run: "Run", model: nn.Module, every: bool = False) -> list[nn.Module]:
    """Returns this rank's stages of the model, or with `every` those of all ranks."""
    ranks, rank = run.plan.pp, run.mesh["pp"].get_local_rank()
    places = SCHEDULES[run.plan.schedule](ranks, 1).ranks()
    mine = [stage for stage, place in enumerate(places) if every or place == rank]
    parts = stages.split(model, len(places), mine, ranks=places)
    if every:
        return parts
    trainable = any(param.requires_grad for part in parts for param in part.parameters())
    everywhere = torch.tensor(int(trainable), device=run.device)
    dist.all_reduce(everywhere, dist.ReduceOp.MIN, group=run.mesh["pp"].get_group())
    if not everywhere:
        raise PlanError(
            f"pp={ranks} does not fit {type(model).__name__}: a rank's stages would have only frozen parameters or "
            "those of other stages, and so no optimizer. Use `zero` instead, or train some parameters in every stage"
        )
    for runner in map(stages.runner, parts):
        runner.mesh = run.mesh[run.plan.tensor_dim] if run.plan.tensor_ranks > 1 else None
        runner.recomputes = run.plan.recompute
    return parts


class Pipeline:
    """The implementation of `run.step` for plans with `pp`."""

    def __init__(self, run: "Run", loss: Callable[[Any, Any], torch.Tensor] | None) -> None:
        self._run, self._loss = run, loss
        self._group = run.mesh["pp"].get_group()
        self.engine = Engine(run.parts, self._group, SCHEDULES[run.plan.schedule], run.mesh["dp"].get_group())
        self.model = Stages(run.parts, self.engine, self._group)

    def pieces(self, part: Part) -> list[range]:
        """Returns the samples of each microbatch of this rank's part."""
        plan = self._run.plan
        if plan.ep > 1 and (part.size % part.ranks or len(set(part.sizes)) > 1):
            # Ranks would exchange tokens for different numbers of microbatches.
            raise PlanError(
                f"ep={plan.ep} with pp={plan.pp} needs batches that dp={part.ranks} divides, and this one has "
                f"{part.size} samples: choose another size, and drop_last=True in run.batches"
            )
        samples = len(part.samples)
        return microbatches(samples, -(-samples // plan.microbatch) if plan.microbatch else min(samples, 2 * plan.pp))

    def calls(self, batches: list[tuple[Any, Callable[..., None]]], weights: Weights, autocast: Context) -> list[Call]:
        """Returns the call of each microbatch, which comes with the function that seeds its generators."""

        def call(index: int, batch: Any, seed: Callable[..., None]) -> Call:
            def finish(output: Any) -> torch.Tensor:
                # The loss may change its target in place, and runs once more in a trial.
                loss_of = model_call(map_tensors(torch.clone, batch), self._loss)[2]
                return weights.weigh(index, loss_of(full_tensors(output)))

            batch = map_tensors(lambda each: each.to(self._run.device), batch)
            return Call(*model_call(batch, self._loss)[:2], finish, seed, autocast)

        return [call(index, *each) for index, each in enumerate(batches)]

    def backward(self, batches: list[tuple[Any, Callable[..., None]]], weights: Weights, autocast: Context) -> None:
        """Accumulates the weighted gradients of the microbatches."""
        self.engine.train(self.calls(batches, weights, autocast))


def microbatches(samples: int, wanted: int) -> list[range]:
    """Returns about `wanted` microbatches, none larger than that number implies. They have equal sizes if possible.
    Otherwise a smaller last one goes through the pipeline separately."""
    number = next((number for number in range(wanted, 2 * wanted) if samples % number == 0), wanted)
    size = -(-samples // number)
    return [range(first, min(first + size, samples)) for first in range(0, samples, size)]


class Stages(nn.ModuleList):
    """A rank's stages as one module, with the parameter names of the full model. Calling it returns the full model's
    output."""

    def __init__(self, parts: Sequence[nn.Module], engine: Engine, group: dist.ProcessGroup) -> None:
        super().__init__(parts)
        self._engine, self._group = engine, group
        (settings := stages.layout(parts[0]).settings).add({"": self})
        settings.remember()

    @torch.compiler.disable
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Returns the output on all ranks, which must pass the same arguments."""
        if torch.is_grad_enabled():
            raise PipelineCallError(
                "with pp, run.step(batch) trains; to evaluate, call the model under torch.no_grad()"
            )
        outputs: list[Any] = []

        def finish(output: Any) -> torch.Tensor:
            outputs[:] = [full_tensors(output)]
            return torch.zeros(())

        self._engine.evaluate([Call(args, kwargs, finish)])
        last = self._engine.ranks[-1]
        # Broadcast the structure first, then the data.
        like = [map_tensors(lambda each: each.to("meta"), output) for output in outputs] or [None]
        dist.broadcast_object_list(like, group=self._group, group_src=last)
        device = next(self.parameters()).device
        (output,) = outputs or [map_tensors(lambda each: torch.empty_like(each, device=device), like[0])]
        for each in tensors(output):
            dist.broadcast(each, group=self._group, group_src=last)
        return output

    def __getattr__(self, name: str) -> Any:
        """Settings such as `config` are those of the model. Its methods would run on one stage alone."""
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_") or "_engine" not in vars(self):
                raise
            value = getattr(next(iter(self)), name)
        if inspect.ismethod(value):
            raise PipelineMethodError(
                f"pp cannot run the method {name}(), because each rank has only some layers. Call the model under "
                "torch.no_grad(), or load the checkpoint under a plan without pp"
            )
        return value

    def named_modules(self, memo: Any = None, prefix: str = "", remove_duplicate: bool = True) -> Any:
        for part in self._modules.values():
            yield from part.named_modules(memo, prefix, remove_duplicate)

    def named_parameters(self, *args: Any, **kwargs: Any) -> Any:
        """A tied parameter has its name in the first stage, as in the full model."""
        names = {tie.names[1]: tie.names[0] for tie in stages.ties(next(iter(self)))}
        for name, param in super().named_parameters(*args, **kwargs):
            yield names.get(name, name), param

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        state = {name: value for part in self for name, value in part.state_dict(*args, **kwargs).items()}
        # A stage that borrows a tied parameter does not hold it, so its home stage supplies that name as well.
        homes, ties = stages.layout(self[0]).homes, {tie.names[1] for tie in stages.ties(self[0])}
        params = dict(super().named_parameters(remove_duplicate=False))
        return {name: state[home] for name, (_, home) in homes.items() if home in params and name not in ties} | state

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Loads this rank's stages from the full model's state."""
        for part in self:
            mine = {name: state_dict[name] for name in part.state_dict() if name in state_dict}
            part.load_state_dict(mine, strict, assign)


class _HaiScale(nn.Module):
    """The base of HaiScale's pipelines. Every rank passes its part of the model and the inputs. The last rank gets
    the output."""

    _schedule: Callable[[int, int], Schedule]

    def __init__(self, module: Any, chunks: int, process_group: dist.ProcessGroup | None = None) -> None:
        """Builds the pipeline.

        module  the result of `partition`, optionally wrapped in DistributedDataParallel
        chunks  the number of microbatches
        """
        super().__init__()
        self.module = nn.ModuleList(module) if isinstance(module, list | tuple) else module
        self._chunks = chunks
        parts = list(self.module) if isinstance(module, list | tuple) else [module]
        replicas = next((part.process_group for part in parts if isinstance(part, DistributedDataParallel)), None)
        for part in parts:
            if isinstance(part, DistributedDataParallel):
                # The engine averages the gradients.
                part.require_backward_grad_sync = False
        group = process_group or dist.distributed_c10d._get_default_group()
        self._engine = Engine([inner(part) for part in parts], group, self._schedule, replicas)

    def forward(self, *inputs: Any) -> Any:
        """The output on the last rank, without gradients; None on the others."""
        return self._run(inputs, self._engine.evaluate, lambda output, at: torch.zeros(()))[1]

    def forward_backward(self, *inputs: Any, criterion: Callable[..., torch.Tensor], labels: Sequence[Any] = ()) -> Any:
        """Returns the microbatch losses and the output on the last rank, and (None, None) on the others. Gradients
        are summed over microbatches. For a mean, divide by their number in `criterion(output, *labels)`."""

        def loss(output: Any, at: int) -> torch.Tensor:
            return criterion(output, *slice_batch(tuple(labels), pieces[at]))

        pieces = self._split(inputs)
        losses, output = self._run(inputs, self._engine.train, loss)
        return (torch.stack(losses), output) if losses else (None, None)

    def _run(self, inputs: Any, how: Callable[[list[Call]], Any], loss: Callable[[Any, int], torch.Tensor]) -> Any:
        outputs: dict[int, Any] = {}

        def finish(output: Any, at: int) -> torch.Tensor:
            outputs[at] = map_tensors(torch.Tensor.detach, output)
            return loss(output, at)

        calls = [
            Call(slice_batch(inputs, piece), {}, partial(finish, at=at), checkpoint=self._recomputes(at))
            for at, piece in enumerate(self._split(inputs))
        ]
        result = how(calls)
        if not outputs:
            return result, None
        return result, tree_map(lambda *parts: torch.cat(parts), *(outputs[at] for at in sorted(outputs)))

    def _split(self, inputs: Any) -> list[range]:
        samples = count_samples(inputs)
        if samples % self._chunks:
            raise ValueError(f"{samples} samples cannot be split into {self._chunks} equal chunks")
        return microbatches(samples, self._chunks)

    def _recomputes(self, at: int) -> bool:
        return False


class GPipe(_HaiScale):
    """The GPipe schedule. `checkpoint` selects the microbatches whose activations are recomputed: "always",
    "except_last" or "never"."""

    _schedule = staticmethod(gpipe)

    def __init__(self, module: Any, chunks: int, process_group: Any = None, checkpoint: str = "except_last") -> None:
        super().__init__(module, chunks, process_group)
        if checkpoint not in ("always", "except_last", "never"):
            raise ValueError(f"checkpoint must be always, except_last or never, not {checkpoint!r}")
        self._checkpoint = checkpoint

    def _recomputes(self, at: int) -> bool:
        return self._checkpoint == "always" or self._checkpoint == "except_last" and at < self._chunks - 1


class PipeDream(_HaiScale):
    """1F1B."""

    _schedule = staticmethod(one_forward_one_backward)


class Interleaved1F1B(_HaiScale):
    """1F1B with several stages per rank, from `partition(..., num_model_chunks=n)`."""

    def _schedule(self, ranks: int, microbatches: int) -> Schedule:
        return interleaved(ranks, microbatches, len(self.module))


def partition(
    model: nn.Module, rank: int, size: int, balance: Sequence[int] | None = None, num_model_chunks: int = 1
) -> Any:
    """Returns this rank's stage, or a list of `num_model_chunks` stages. `balance` gives the layers per stage."""
    total = size * num_model_chunks
    parts = stages.split(model, total, range(rank, total, size), balance)
    return parts if num_model_chunks > 1 else parts[0]


def make_subgroups(pp_size: int) -> tuple[dist.ProcessGroup, dist.ProcessGroup]:
    """Returns (dp_group, pp_group): the ranks with the same stage, and the ranks of this pipeline."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    sizes = (pp_size, dist.get_world_size() // pp_size)
    mesh = init_device_mesh(accelerator.type if accelerator else "cpu", sizes, mesh_dim_names=("pp", "dp"))
    return mesh["dp"].get_group(), mesh["pp"].get_group()
