"""A training run: the plan, the ranks, and the methods that the training loop calls."""

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from firefly.data import Batches

from .backward import InBackward
from .canonical import Reproducible, digest
from .ddp import inner
from .experts import balance, moe_layers
from .hang_monitor import monitor_hangs
from .initial import broadcast_weights
from .loop import Checkpointer
from .memory import format_bytes, parameter_bytes
from .norm import clip
from .plan import Plan, PlanError
from .shard import shard_module
from .step import Part, Worker
from .tree import count_samples, map_tensors
from .watch import GradientCheck, Parameters, names_of
from .world import agree, expert_mesh, join, make_mesh

__all__ = ["Run", "start"]


def start(plan: str | Plan | None = None, *, backend: str | None = None) -> "Run":
    """Connects the ranks that torchrun or `ff run` started. Without a launcher, the run has one rank.

    plan     a string or `Plan`; by default FIREFLY_PLAN, or all ranks as `dp`
    backend  the torch.distributed backend; by default ffreduce, and the accelerator's own for tensors on one
    """
    text = os.environ.get("FIREFLY_PLAN", "") if plan is None else str(plan)
    device = join(backend)
    agree(text)
    monitor_hangs()
    return Run(Plan.parse(text).for_ranks(dist.get_world_size()), device)


@dataclass(frozen=True)
class Trained:
    """The result of one `Run.shard` call."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    parts: list[nn.Module]
    worker: Worker | None


class Run:
    """A training run, as returned by `start`.

    plan      the plan, with `dp` resolved
    steps     the number of completed steps, including those before a restart
    mesh      a `DeviceMesh` with `dp`, and `pp` and `tp` if the plan has them
    experts   the `dp` ranks as (`replicas`, `ep`), if the plan has `ep`
    parts     the modules that this rank computes: the models, or its pipeline stages
    """

    def __init__(self, plan: Plan, device: torch.device) -> None:
        self.plan, self.device, self.steps = plan, device, 0
        self.mesh: DeviceMesh = make_mesh(plan, device)
        self.experts = expert_mesh(plan, self.mesh)
        self.parts: list[nn.Module] = []
        self._reproducible = Reproducible(plan, self.mesh["dp"].get_group(), device) if plan.reproducible else None
        self._trained: list[Trained] = []
        self._pipeline: Any = None
        self._steps_in_backward = False
        # The active `batches` loop, if any.
        self._loop: object = None
        self._rank = self.mesh["dp"].get_local_rank()
        self._part = Part(self._rank, plan.dp, plan.dp, plan.seed)
        # Whether a batch came from `batches` and waits for its step; how many samples of others had theirs.
        self._given, self._others = False, 0
        # Every rank must build the same model.
        torch.manual_seed(plan.seed)

    @property
    def last(self) -> bool:
        """Whether `optimizer.step()` takes a step now: with `reproducible`, after the last microbatch of a batch."""
        return self._reproducible is None or self._reproducible.last

    @property
    def weight(self) -> float:
        """What the mean over this rank's part of the batch counts in the mean over the `dp` ranks: 1 if all are equal."""
        return self._part.weight

    def shard(
        self,
        model: nn.Module,
        optimizer: Callable[[Parameters], torch.optim.Optimizer],
        loss: Callable[[Any, Any], torch.Tensor] | None = None,
    ) -> tuple[nn.Module, torch.optim.Optimizer]:
        """The model and its optimizer, spread over the ranks. Several models are given one after the other.

        optimizer  makes one for the parameters that it is given, whose names are in `params.names`
        loss       for `step`: `loss(output, target)`, the mean over the samples, where a batch is (input, target).
                   Without it the model returns the loss, or something that has it as `.loss`
        """
        if isinstance(optimizer, torch.optim.Optimizer):
            raise TypeError(
                f"run.shard needs an optimizer factory: lambda params: {type(optimizer).__name__}(params, lr=...). "
                "Sharding replaces the model's parameters"
            )
        if not any(param.requires_grad for param in model.parameters()):
            raise ValueError(f"{type(model).__name__} has nothing to train, so it needs no run.shard: call it as it is")
        if self._trained and (self._reproducible or self.plan.pp > 1):
            word = "reproducible" if self._reproducible else f"pp={self.plan.pp}"
            raise PlanError(f"{word} supports only one model, but run.shard was called again; use dp, tp or zero")
        if isinstance(optimizer, InBackward):
            optimizer.check(self.plan)
        broadcast_weights(model)
        worker = None
        if self.plan.pp > 1:
            from . import pipeline

            parts = self.parts = [self._shard_module(part) for part in pipeline.split(self, model)]
            self._pipeline = pipeline.Pipeline(self, loss)
            model = self._pipeline.model
        else:
            model = self._shard_module(model)
            parts = [model]
            self.parts += parts
            worker = Worker(model, self.plan, loss)
        names = names_of(parts)
        made = optimizer(Parameters(names))
        if isinstance(optimizer, InBackward) and worker:
            optimizer.attach(made, names, worker)
            self._steps_in_backward = True
        alike = self.plan.dp == dist.get_world_size() and not self.plan.zero and self.plan.ep == 1
        check = GradientCheck(names, self.device, everywhere=alike)
        parts[-1].register_forward_hook(lambda module, inputs, output: check.output(output))
        made.register_step_pre_hook(check)
        if moe_layers(*parts):
            made.register_step_post_hook(lambda *_: balance(parts, self.mesh["dp"].get_group()))
        if self._reproducible:
            self._reproducible.attach(model, made)
        self._trained.append(Trained(model, made, parts, worker))
        if dist.get_rank() == 0:
            held = format_bytes(parameter_bytes(parts))
            print(
                f"firefly.scale: {self.plan}, {dist.get_world_size()} ranks, {held} of weights on each", file=sys.stderr
            )
        return model, made

    def batches(
        self,
        dataset: Any,
        batch_size: int,
        *,
        epochs: int = 1,
        checkpoints: Any = None,
        every: int = 100,
        also: Mapping[str, Any] | None = None,
        **loader: Any,
    ) -> Iterator[Any]:
        """This rank's part of each batch, from where the run stopped.

        batch_size   samples in a batch, of all ranks together
        epochs       how often the data set is gone through
        checkpoints  folder, or `firefly.checkpoint.Checkpoints`. Without it, a run starts anew each time
        every        steps from one checkpoint to the next. One more is made at the end, and when the job shall give way
        also         what else to save, by name: objects with `state_dict()` and `load_state_dict()`, as schedulers are
        loader       of `firefly.data.Batches`: `num_workers`, `collate_fn`, ...
        """
        outer, this = self._loop, object()
        if outer and checkpoints is not None:
            raise ValueError("this run.batches loop is nested; pass `checkpoints` only to the outer loop")
        restore = self._save_position() if outer else None
        reproducible = None if outer else self._reproducible
        place, parts = reproducible.divide(batch_size) if reproducible else (self._rank, self.plan.dp)
        data = Batches(dataset, batch_size, seed=self.plan.seed, rank=place, ranks=parts, **loader)
        if reproducible:
            also = {**(also or {}), "reproducible": reproducible.conditions}
        state: dict[str, Any] = {"data": data, **({"also": dict(also)} if also else {}), **self._state()}
        checkpointer = None if outer else Checkpointer(checkpoints, every, state, still=not self._steps_in_backward)
        steps = checkpointer.restore() if checkpointer else 0
        try:
            while data.epoch < epochs:
                first = data.position
                for batch in data:
                    batch = map_tensors(lambda each: each.to(self.device, non_blocking=True), batch)
                    for part in self._parts(data, first, reproducible):
                        self._loop, self.steps, self._part, self._given = this, steps, part, True
                        for each in self._trained:
                            if each.worker:
                                each.worker.weight = self.weight
                        self.seed(0)
                        yield batch
                    if data.position > first:
                        first = data.position
                        steps += 1
                        if checkpointer:
                            self._loop, self.steps = this, steps
                            checkpointer.after(steps)
            self.steps = steps
            if checkpointer:
                checkpointer.finish(steps)
        finally:
            # Unless the other loop has gone on meanwhile.
            if self._loop is this:
                self._loop = outer
                if restore:
                    restore()

    def step(self, batch: Any, *, clip: float | None = None) -> torch.Tensor:
        """Forward, backward and the optimizer's step, under any plan. The mean loss of all ranks, without its graph;
        with `reproducible` that of the microbatch.

        clip  largest norm of all gradients together; larger ones are scaled down
        """
        if len(self._trained) != 1:
            raise RuntimeError(
                "run.step(batch) trains one model, and run.shard was given several: call backward() and step() yourself"
                if self._trained
                else "call run.shard(model, optimizer) before run.step(batch)"
            )
        (trained,) = self._trained
        if not self._given and not self._reproducible:
            # Not from `batches`: all ranks have as many samples.
            size = count_samples(batch) * self.plan.dp
            self._part = Part(self._rank, self.plan.dp, size, self.plan.seed, -1, self._others)
            self._others += size
        self._given = False
        if trained.worker:
            loss = trained.worker.backward(batch, self._part, self.seed)
        else:
            loss = self._pipeline.step(batch)
        loss = loss / (self.weight if self._reproducible else self.plan.dp)
        together = self.plan.dp > 1 and not self._reproducible
        work = dist.all_reduce(loss, group=self.mesh["dp"].get_group(), async_op=True) if together else None
        if clip is not None:
            self.clip(clip)
        trained.optimizer.step()
        trained.optimizer.zero_grad()
        if work is not None:
            work.wait()
        return loss

    def clip(self, most: float, model: nn.Module | None = None) -> torch.Tensor:
        """Clips the global gradient norm to `most`, and returns the norm before clipping.

        torch's `clip_grad_norm_` sees only one rank's gradients.

        model  one of several models that `shard` returned; by default all together
        """
        if self._reproducible:
            return self._reproducible.clip(most)
        parts = self.parts if model is None or self.plan.pp > 1 else [model]
        return clip(parts, self.plan, most, self.mesh["pp"].get_local_rank() if self.plan.pp > 1 else 0)

    def seed(self, first: int, stage: int = 0) -> None:
        """Seeds torch's generators for this rank's samples from index `first`, in a pipeline stage."""
        seed = self._part.random_seed(first) + stage
        # torch.manual_seed probes every device type, which takes a hundred times as long.
        torch.default_generator.manual_seed(seed)
        if self.device.type != "cpu":
            torch.get_device_module(self.device).manual_seed(seed)

    def digest(self) -> str:
        """Returns a hash of all parameters, buffers and optimizer state. All ranks must call it."""
        if not self._trained:
            raise RuntimeError("call run.shard(model, optimizer) before run.digest()")
        state = {}
        for number, trained in enumerate(self._trained, 1):
            names: dict[torch.Tensor, str] = {param: name for param, name in names_of(trained.parts).items()}
            state[_nth("optimizer", number)] = {names[param]: each for param, each in trained.optimizer.state.items()}
            state[_nth("model", number)] = {
                name: value for part in trained.parts for name, value in inner(part).state_dict().items()
            }
        return digest(state)

    def _state(self) -> dict[str, Any]:
        """The models and optimizers, by their names in a checkpoint."""
        return {
            _nth(name, number): value
            for number, trained in enumerate(self._trained, 1)
            for name, value in (("model", trained.model), ("optimizer", trained.optimizer))
        }

    def _save_position(self) -> Callable[[], None]:
        """Takes note of where the loop stands whose body begins another one, for an evaluation perhaps. The result
        brings the run back there."""
        generators = [torch.default_generator]
        if self.device.type != "cpu":
            generators.append(torch.get_device_module(self.device).default_generators[self.device.index])
        before = [generator.get_state() for generator in generators]
        steps, part, given, weight = self.steps, self._part, self._given, self.weight

        def restore() -> None:
            self.steps, self._part, self._given = steps, part, given
            for generator, state in zip(generators, before, strict=True):
                generator.set_state(state)
            for trained in self._trained:
                if trained.worker:
                    trained.worker.weight = weight

        return restore

    def _parts(self, data: Batches, first: int, reproducible: Reproducible | None) -> Iterator[Part]:
        """What a batch that has come is of the one from the `first`-th sample on."""
        if reproducible:
            return reproducible.microbatches(data.size, data.epoch, first)
        return iter([Part(self._rank, self.plan.dp, data.size, self.plan.seed, data.epoch, first)])

    def _shard_module(self, module: nn.Module) -> nn.Module:
        return shard_module(module, self.plan, self.mesh, self.device, self.experts)


def _nth(name: str, number: int) -> str:
    return name if number == 1 else f"{name}{number}"
