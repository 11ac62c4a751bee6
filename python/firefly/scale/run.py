"""A training run: the plan, the ranks, and the methods that the training loop calls."""

import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence, Sized
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.utils.data import IterableDataset

from firefly._logging import get_logger
from firefly.data import Batches
from firefly.data_read import read_samples

from .backward import InBackward
from .canonical import Reproducible, digest
from .copies import gather_for_averages, refuse_copy
from .ddp import inner
from .equality import EqualityChecks
from .experts import balance as balance_experts
from .experts import balanced_modules, set_balance_speed
from .foreach import select_foreach
from .gradients import Gradients
from .hang_monitor import monitor_hangs
from .initial import broadcast_weights
from .labels import shifts_labels
from .loop import Cursor, Loop
from .memory import format_bytes, parameter_bytes
from .microbatches import split_batch
from .norm import clip
from .passes import Microbatches, Passes
from .plan import Plan, PlanError
from .replicas import OutsideParameters
from .results import gather_results
from .routing import set_repeating
from .seed import Seed
from .shard import Sharder
from .skipped import Skipped
from .step import Context, Part, Worker, current_autocast
from .tree import count_samples, map_tensors
from .variables import add_script_package, restored
from .watch import GradientCheck, Parameters, names_of
from .weighting import Weighting, Weights, no_single_weight
from .world import agree, expert_mesh, join, make_mesh

__all__ = ["Run", "start"]

_log = get_logger("firefly.scale")


def start(plan: str | Plan | None = None, *, backend: str | None = None) -> "Run":
    """Connects the ranks that torchrun or `ff run` started. Without a launcher, the run has one rank.

    plan     a string or `Plan`; by default FIREFLY_PLAN, or all ranks as `dp`
    backend  the torch.distributed backend; by default ffreduce, and the accelerator's own for tensors on one
             unless the plan is `reproducible`
    """
    text = os.environ.get("FIREFLY_PLAN", "") if plan is None else str(plan)
    device = join(backend, text)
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
    gradients: Gradients
    checks: EqualityChecks
    passes: Passes


class Run:
    """A training run, as returned by `start`.

    plan      the plan, with `dp` and `seed` resolved
    steps     the number of steps before the current batch, including those before a restart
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
        self._balanced: list[nn.Module] = []
        self._pipeline: Any = None
        self._steps_in_backward = False
        # The active `batches` loop, if any.
        self._loop: object = None
        self._cursors: dict[Any, Cursor] = {}
        self._stopping, self._skipped = False, Skipped()
        self._updates = 0
        # The modules of all models, before and after sharding, and the script's other state by its checkpoint name.
        self._sharded = WeakSet[nn.Module]()
        self._found: dict[str, Any] = {}
        add_script_package()
        self._outside = OutsideParameters()
        self._rank, self._group = self.mesh["dp"].get_local_rank(), self.mesh["dp"].get_group()
        self._seed = Seed(plan.seed)
        self.plan = replace(plan, seed=self._seed.value)
        self._part = Part(self._rank, plan.dp, plan.dp, self.plan.seed)
        self._weighting = Weighting(self._group, device)
        # With `reproducible`: the weights of the batch whose gradients are not finished yet.
        self._open_weights: Weights | None = None
        # Whether a batch from `batches` awaits its step, and the samples trained from other loaders.
        self._given, self._others = False, 0

    @property
    def last(self) -> bool:
        """Whether `optimizer.step()` takes effect now: with `reproducible`, only after a batch's last microbatch."""
        return self._reproducible is None or self._reproducible.last

    @property
    def repeated(self) -> bool:
        """With `reproducible`: whether this rank only repeats a microbatch, to take part in the collectives."""
        return self._weighting.microbatch is not None and self._weighting.microbatch[1] < 0

    @property
    def skipped(self) -> bool:
        """Whether the latest loop with `checkpoints` was empty, because the run resumes in a later epoch."""
        return self._skipped.active

    @property
    def weight(self) -> float:
        """The weight of this rank's mean loss in the mean over the `dp` ranks: 1 if all parts count equally.

        It counts samples until `backward()`, and labels afterwards."""
        return self._weighting.weight

    def shard(
        self,
        model: nn.Module,
        optimizer: Callable[[Parameters], torch.optim.Optimizer],
        loss: Callable[[Any, Any], torch.Tensor] | None = None,
        *,
        weight: Callable[[Any], Any] | None = None,
        layers: Sequence[str] | None = None,
        methods: Sequence[str] = (),
        pretrained: str | os.PathLike[str] | None = None,
        balance: float | None = None,
        reduction: str | None = None,
        exact: bool = True,
    ) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Shards a model over the ranks, and returns it with its optimizer. Call it once for each model.

        optimizer  creates the optimizer from the parameters, whose names are in `params.names`
        loss       for `step`: `loss(output, target)` returns the loss of an (input, target) batch. Without it,
                   the model returns the loss or an object with `.loss`
        weight     returns the number of terms in a batch's mean loss; by default the number that the loss divides by
        layers     name patterns of the modules that `zero` gathers one at a time; by default the items of the
                   outermost lists
        methods    the model's methods that the loop calls, besides `forward` and `forward_*`
        pretrained a Hugging Face directory or hub name. Each rank reads only its shards of the weights, so build the
                   model on the meta device
        balance    the change per step of the experts' routing biases, such as DeepSeek-V3's 0.001. Without it, the
                   biases of a published model stay as they are
        reduction  "mean" or "sum", for a loss of which an error says that it could be either
        exact      if false, BatchNorm and losses that couple samples are computed for each rank and microbatch, as with
                   DDP, and the loss is taken to be a mean. The result then depends on the plan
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
        if reduction not in (None, "mean", "sum"):
            raise ValueError(f'`reduction` of run.shard must be "mean" or "sum", not {reduction!r}')
        set_balance_speed(model, balance)
        self._update_seed()
        stored = None
        if pretrained is not None:
            from .pretrained import Pretrained

            stored = Pretrained(model, pretrained)
        broadcast_weights(model)
        self._sharded.update(model.modules())
        self._weighting.stated = weight or self._weighting.stated
        rules = self._weighting.rules
        rules.stated, rules.reduction = self._weighting.stated is not None, reduction or rules.reduction
        rules.exact &= exact
        self._weighting.shifted |= shifts_labels(model)
        sharder = self._sharder(model, layers, methods)
        if stored:
            sharder.initialiser.skip(model, stored.tensors)
        worker = None
        if self.plan.pp > 1:
            from . import pipeline

            parts = self.parts = [sharder.shard(part) for part in pipeline.split(self, model)]
            self._pipeline = pipeline.Pipeline(self, loss)
            model = self._pipeline.model
            vars(model)["__deepcopy__"] = refuse_copy
        else:
            model = sharder.shard(model)
            parts = [model]
            self.parts += parts
            worker = Worker(model, self.plan, loss)
        if stored:
            stored.load(model)
        self._sharded.update(module for part in (model, *parts) for module in part.modules())
        if self.plan.zero or self.plan.tensor_ranks * self.plan.pp * self.plan.ep > 1:
            gather_for_averages()
        names = names_of(parts)
        made = optimizer(Parameters(names))
        gradients = Gradients(parts, self.plan, self._group, self.device, self._weighting, made)
        checks = EqualityChecks(parts, self.plan, self.mesh, self.device, self._weighting)
        if isinstance(optimizer, InBackward) and worker:
            optimizer.attach(made, names, worker, gradients)
            self._steps_in_backward = True
        made.register_step_pre_hook(lambda *_: self._finish_gradients(gradients, checks))
        alike = self.plan.dp == dist.get_world_size() and not self.plan.zero and self.plan.ep == 1
        check = GradientCheck(names, self.device, everywhere=alike)
        parts[-1].register_forward_hook(lambda module, inputs, output: check.output(output))
        made.register_step_pre_hook(check)
        select_foreach(made, self.plan)
        if balanced := balanced_modules(*parts):
            self._balanced += balanced
            made.register_step_post_hook(lambda *_: balance_experts(balanced, self._group))
        made.register_step_post_hook(lambda *_: self._after_update(gradients, checks))
        if self._reproducible:
            self._reproducible.attach(model, made)
        if isinstance(made, torch.optim.Adafactor) and (self.plan.tp > 1 or (self.plan.zero and self.plan.dp > 1)):
            raise PlanError(
                "torch's Adafactor cannot update sharded parameters, because it needs the norms of whole rows and "
                "columns. Remove `zero` and `tp` from the plan, or use another optimizer, such as AdamW"
            )
        passes = Passes(
            parts, worker or self._pipeline, self._weighting, self.mesh, self.device, self._steps_in_backward
        )
        self._trained.append(Trained(model, made, parts, worker, gradients, checks, passes))
        if dist.get_rank() == 0:
            held = format_bytes(parameter_bytes(parts))
            _log.info("%s, %d ranks, %s of weights on each", self.plan, dist.get_world_size(), held)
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
        """Yields this rank's part of each batch, starting where the run stopped. A later call continues with the next
        epoch.

        batch_size   the number of samples in a global batch
        epochs       the number of passes over the data set
        checkpoints  a directory or `firefly.checkpoint.Checkpoints`. Without it, a restarted run begins at step 0
        every        steps between checkpoints. The run also saves at the end, and when the job is preempted
        also         other state to save, by name: tensors, lists, dictionaries, or objects with `state_dict()`.
                     Schedulers, gradient scalers, random generators and copies of weights are saved without it
        loader       arguments of `firefly.data.Batches`: `num_workers`, `collate_fn`, ...
        """
        return Loop(partial(self._batches, dataset, batch_size, epochs, checkpoints, every, also, loader))

    def _batches(
        self,
        dataset: Any,
        batch_size: int,
        epochs: int,
        checkpoints: Any,
        every: int,
        also: Mapping[str, Any] | None,
        loader: dict[str, Any],
        count_earlier: Callable[[int], None],
    ) -> Generator[Any, None, None]:
        outer, this = self._loop, object()
        if outer and checkpoints is not None:
            raise ValueError("this run.batches loop is nested; pass `checkpoints` only to the outer loop")
        evaluation = bool(outer) or (checkpoints is None and not torch.is_grad_enabled())
        restore, updates, steps_before = self._save_position(), self._updates, self.steps
        reproducible = None if evaluation else self._reproducible
        place, parts = reproducible.divide(batch_size) if reproducible else ([self._rank], self.plan.dp)
        self._update_seed()
        data = Batches(dataset, batch_size, seed=self.plan.seed, rank=place, ranks=parts, **loader)
        extra = {**(also or {}), **({"reproducible": reproducible.conditions} if reproducible else {})}
        state: dict[str, Any] = {"data": data, **({"also": extra} if extra else {}), **self._state()}
        models = [trained.gradients for trained in self._trained]
        cursor = Cursor() if evaluation else self._cursor(dataset, checkpoints, loader.get("shuffle"))
        if checkpoints is not None:
            self._skipped.end()
            state |= self._unnamed_state(also, [dataset, *loader.values()], cursor)
        checkpointer = None if outer else cursor.resume(data, checkpoints, every, state, not self._steps_in_backward)
        end, before = cursor.end_epoch(epochs, checkpoints is not None), self._updates
        skipped = checkpoints is not None and (data.epoch, data.position) > (end, 0)
        if checkpoints is not None:
            self._after_load(also or {}, state.get("also", {}), end if skipped else None)
        count_earlier(0 if reproducible else cursor.loop["batches"])
        self._weighting.collate = _collated(dataset, loader.get("collate_fn"))
        if not evaluation:
            self._weighting.rules.usual_samples = batch_size // parts
        first_step, checks = cursor.steps, [] if evaluation else [trained.checks for trained in self._trained]
        seed = cursor.seed if checkpointer else self.plan.seed
        try:
            for first, loaded in self._global_batches(data, end, len(place)):
                before = self._updates
                for each in () if evaluation else models:
                    each.stepped = False
                for part, batch in self._parts(data, first, loaded, place, reproducible):
                    self._loop, self.steps, self._part, self._given = this, cursor.steps, replace(part, seed=seed), True
                    self._weighting.begin(batch, len(part.samples), part.weight)
                    self.seed(0)
                    divided = self._trained and not evaluation and (self.plan.dp > 1 or reproducible)
                    with self._weighting.following(batch, len(part.samples)) if divided else nullcontext():
                        yield batch
                for check in checks:
                    check.after_batch()
                cursor.advance(data)
                if checkpoints is not None and before == 0 < self._updates:
                    # A script may create its average at the first step.
                    self._find_averages(also)
                if checkpointer:
                    self._loop, self.steps = this, cursor.steps
                    if checkpointer.after(cursor.steps, models) and self._stopping:
                        break
            else:
                cursor.finish(data, end)
                if checkpoints is not None and not skipped:
                    self._found["counters"].record(end)
            self.steps = cursor.steps
            for check in checks:
                check.after_loop(cursor.steps - first_step)
            if checkpointer:
                checkpointer.finish(cursor.steps, models)
            # A loop with fewer epochs than that of the saved run only loads the checkpoint, as for an export.
            if skipped and 0 < end <= cursor.loop["first epoch"]:
                self._skipped.begin()
        except GeneratorExit:
            if self._updates > before:
                cursor.advance(data)
            if checkpointer:
                checkpointer.warn_unsaved(cursor.steps)
            raise
        finally:
            # The outer loop may have continued before this one was closed.
            if self._loop is this:
                self._loop = outer
                if outer:
                    restore()
                else:
                    trained = self._updates > updates or checkpoints is not None or not steps_before
                    self.steps = cursor.steps if trained else steps_before
                    self._weighting.batch, self._weighting.microbatch = None, None
                    self._given = self._stopping = False

    def stop(self) -> None:
        """Ends the training loop over `batches` after the current step, with a checkpoint. All ranks must call it.

        A loop that accumulates gradients and has `checkpoints` continues until the next optimizer step."""
        if self._loop is None:
            raise RuntimeError("run.stop() ends a loop over run.batches, but none is running")
        self._stopping = True

    def step(self, batch: Any, *, clip: float | None = None) -> torch.Tensor:
        """Runs forward, backward and the optimizer's step under any plan.

        Returns the detached mean loss of the global batch, or with `reproducible` that of the microbatch.

        clip  the maximum global gradient norm
        """
        if len(self._trained) != 1:
            raise RuntimeError(
                "run.step(batch) trains one model, and run.shard was given several: call backward() and step() yourself"
                if self._trained
                else "call run.shard(model, optimizer) before run.step(batch)"
            )
        (trained,) = self._trained
        if self._weighting.mixing:
            self._weighting.mixing.pause(batch)
        self._weighting.require_unmixed()
        autocast = current_autocast(self.device)
        # As in a loop written by hand, autocast covers only the forward passes.
        with torch.autocast(self.device.type, enabled=False):
            loss = self._backward(trained, batch, autocast)
            if clip is not None:
                self.clip(clip)
            trained.optimizer.step()
        trained.optimizer.zero_grad()
        return loss

    def clip(self, most: float, model: nn.Module | None = None) -> torch.Tensor:
        """Clips the global gradient norm to `most`, and returns the norm before clipping.

        With `pp`, torch's `clip_grad_norm_` sees only one rank's stages.

        model  one of several models that `shard` returned; by default all together
        """
        for trained in self._trained:
            if self.last and (model is None or model is trained.model or self.plan.pp > 1):
                self._finish_gradients(trained.gradients, trained.checks)
        if self._reproducible:
            return self._reproducible.clip(most)
        parts = self.parts if model is None or self.plan.pp > 1 else [model]
        return clip(parts, self.plan, most)

    def seed(self, first: int, stage: int = 0) -> None:
        """Seeds torch's generators for this rank's samples from index `first`, in a pipeline stage."""
        self._seed.begin_step(self._part.random_seed(first) + stage, self.device)

    def gather(self, results: Any, *, pad: float | None = None) -> Any:
        """Returns the results of the global batch on every rank, in sample order and in CPU memory.

        All ranks must call it. Tensors and lists are concatenated, and dictionaries and tuples are gathered item by
        item. A scalar gives one value per `dp` rank.

        pad  the value that pads tensors whose other dimensions differ between ranks
        """
        return gather_results(results, self._group, pad)

    def save_pretrained(
        self,
        directory: str | os.PathLike[str],
        model: nn.Module | None = None,
        *,
        dtype: torch.dtype | None = None,
        max_file_bytes: int = 5 * 10**9,
    ) -> None:
        """Writes a directory that `from_pretrained` loads: the model, or only the adapters of a PEFT model.

        All ranks must call it. Rank 0 gathers and writes one layer at a time.

        model           one of several models that `shard` returned
        dtype           the dtype of the saved parameters; by default their own
        max_file_bytes  the size above which the weights are split into several files
        """
        from .export import save_pretrained

        if model is None and len(self._trained) != 1:
            raise RuntimeError("run.save_pretrained needs one model: call run.shard first, or choose one with `model=`")
        if not self._skipped.keeps(directory):
            save_pretrained(self._trained[0].model if model is None else model, Path(directory), dtype, max_file_bytes)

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

    def _unnamed_state(self, also: Mapping[str, Any] | None, loading: Sequence[Any], cursor: Cursor) -> dict[str, Any]:
        """Returns the state that the script need not name, by its names in a checkpoint."""
        from .averages import Averages
        from .counters import Counters
        from .held import Held
        from .resume import FoundState, Generators, LoopCount, PendingGradients, RateHistory, Switches

        state = self._found
        if not state:
            state |= {"found": FoundState(), "averages": Averages(held := Held())}
            state["counters"] = Counters(held, self.device, self.plan.dp)
            state["generators"] = Generators()
        state["found"].find({each.optimizer: names_of(each.parts) for each in self._trained}, also or {})
        state["counters"].find(cursor.history, is_first=cursor.checkpointer is None)
        state["generators"].find(loading)
        self._find_averages(also)
        for number, trained in enumerate(self._trained, 1):
            if _nth("rates", number) not in state:
                state[_nth("rates", number)] = RateHistory(trained.optimizer)
                state[_nth("switches", number)] = Switches(trained.parts)
            state[_nth("rates", number)].enforced = also is None and not state["found"].has_scheduler
            state[_nth("gradients", number)] = PendingGradients(names_of(trained.parts), trained.gradients)
        return state | {"loop": LoopCount(cursor)}

    def _find_averages(self, also: Mapping[str, Any] | None) -> None:
        self._found["averages"].find(self._sharded, [each.model for each in self._trained], also or {})

    def _after_load(self, also: Mapping[str, Any], loaded: dict[str, Any], finished: int | None) -> None:
        """`finished` is the epoch at which the loop ends, if the checkpoint is from a later loop."""
        from .held import refill

        if finished is None:
            has = self._found["averages"].has
            self._found["counters"].restore(lambda value: has(value) or any(value is each for each in also.values()))
        else:
            self._found["counters"].replay(finished)
        # A load replaces a list or a dictionary, whereas the script goes on to use its own.
        loaded |= {
            name: refill(each, loaded[name]) for name, each in also.items() if loaded.get(name, each) is not each
        }

    def _backward(self, trained: Trained, batch: Any, autocast: Context) -> torch.Tensor:
        """Computes the gradients of `step`, and returns its loss."""
        if self._reproducible and trained.worker:
            self.seed(0)
            loss = trained.worker.forward(batch, autocast)
            loss.backward()
            return loss.detach() if self.weight else torch.zeros_like(loss)
        if not self._given:
            self._part = self._foreign_part(batch)
        self._given = False
        microbatches, weights = self._microbatches(batch)
        pieces, loss_of = [size.samples for size in weights.sizes], partial(trained.passes.loss, autocast)
        with trained.checks.step(batch, microbatches, pieces, loss_of, self._pipeline) as microbatches:
            trained.gradients.begin()
            totals = trained.passes.train(microbatches, weights, autocast)
        trained.gradients.scale(totals.correction)
        return totals.loss if next(trained.model.parameters()).dtype == torch.float64 else totals.loss.float()

    def _microbatches(self, batch: Any) -> tuple[Microbatches, Weights]:
        """Splits this rank's part of a batch. Each microbatch comes with the function that seeds its generators."""
        pieces = self._pipeline.pieces(self._part) if self._pipeline else self._part.microbatches(self.plan.microbatch)
        pairs = list(zip(split_batch(batch, pieces), pieces, strict=True))
        weights = self._weighting.weights(
            [self._weighting.size(each, len(piece)) for each, piece in pairs],
            self.plan.dp,
            split=self.plan.dp > 1 or len(pieces) > 1,
            correct=not self._steps_in_backward,
        )
        return [(each, partial(self.seed, piece.start)) for each, piece in pairs], weights

    def _foreign_part(self, batch: Any) -> Part:
        """Returns the part for a batch of the caller's own loader, whose size may differ between ranks."""
        mine = [count_samples(batch) * (rank == self._rank) for rank in range(self.plan.dp)]
        sizes = tuple(map(int, self._weighting.sum(mine)))
        self._update_seed()
        first, self._others = self._others, self._others + sum(sizes)
        return Part(self._rank, self.plan.dp, sum(sizes), self.plan.seed, -1, first, sizes)

    def _finish_gradients(self, gradients: Gradients, checks: EqualityChecks) -> None:
        self._weighting.before_step()
        weights, self._open_weights = self._open_weights, None
        if weights is not None and self._reproducible:
            self._reproducible.complete()
            if (totals := weights.totals(self.device, self._group)) is None:
                raise no_single_weight("reproducible")
            gradients.scale(totals.correction)
        checks.share_change(gradients.finish(checks.has_changed))

    def _update_seed(self) -> None:
        self.plan = replace(self.plan, seed=self._seed.update())

    def _after_update(self, gradients: Gradients, checks: EqualityChecks) -> None:
        gradients.stepped = True
        self._updates += 1
        # An autocast region may span several steps, and would keep the old weights.
        torch.clear_autocast_cache()
        checks.after_update()
        if checks.updates == min(trained.checks.updates for trained in self._trained) <= 2:
            self._weighting.stop_examining()
            if self.plan.dp > 1 and self._weighting.rules.exact:
                self._outside.check(self.parts, self._group)

    def _save_position(self) -> Callable[[], None]:
        """Returns a function that restores the current loop's state after a nested loop, such as an evaluation."""
        generators = [torch.default_generator]
        if self.device.type != "cpu":
            generators.append(torch.get_device_module(self.device).default_generators[self.device.index])
        undo = restored(generators)
        undo.callback(vars(self._weighting).update, dict(vars(self._weighting)))
        undo.callback(vars(self).update, steps=self.steps, _part=self._part, _given=self._given)
        return undo.close

    def _cursor(self, dataset: Any, checkpoints: Any, shuffle: bool | None) -> Cursor:
        """Returns the progress of earlier loops. A data set is known by its length, because it may be rebuilt."""
        key: Any = len(dataset) if isinstance(dataset, Sized) else None, shuffle
        if checkpoints is not None:
            directory = getattr(checkpoints, "folder", checkpoints)
            key = os.path.abspath(directory) if isinstance(directory, str | os.PathLike) else id(checkpoints)
        return self._cursors.setdefault(key, Cursor())

    def _global_batches(self, data: Batches, end: int, parts: int) -> Iterator[tuple[int, list[Any]]]:
        """Yields each global batch's position in its epoch, and this rank's `parts` parts of it."""
        while data.epoch < end:
            first, loaded = data.position, []
            for batch in data:
                loaded.append(map_tensors(lambda each: each.to(self.device, non_blocking=True), batch))
                if len(loaded) == parts:
                    yield first, loaded
                    first, loaded = data.position, []

    def _parts(
        self, data: Batches, first: int, loaded: list[Any], place: list[int], reproducible: Reproducible | None
    ) -> Iterator[tuple[Part, Any]]:
        """Yields the iterations of the training loop for one global batch."""
        if reproducible is None:
            yield Part(self._rank, self.plan.dp, data.size, self.plan.seed, data.epoch, first), loaded[0]
            return
        sizes = [len(Part(leaf, reproducible.number, data.size).samples) for leaf in place]
        counts = list(map(self._weighting.size, loaded, sizes))
        weights = self._open_weights = self._weighting.weights(counts, reproducible.number, split=True)
        for index, batch in enumerate(loaded):
            for repeat, part in enumerate(reproducible.microbatches(data.size, data.epoch, first)):
                self._weighting.microbatch = weights, -1 if repeat else index
                set_repeating(self._balanced, repeat > 0)
                yield part, batch

    def _sharder(self, model: nn.Module, layers: Sequence[str] | None, methods: Sequence[str]) -> Sharder:
        return Sharder(model, self.plan, self.mesh, self.experts, self.device, layers, methods)


def _collated(dataset: Any, collate: Any) -> Any:
    """Returns the function for `Weighting.collate`. The samples are spread, because a data set may be sorted by length."""
    if (
        collate is None
        or not isinstance(dataset, Sized)
        or isinstance(dataset, IterableDataset)
        or not hasattr(dataset, "__getitem__")
    ):
        return None
    return lambda number: (list(read_samples(dataset, [at * len(dataset) // number for at in range(number)])), collate)


def _nth(name: str, number: int) -> str:
    return name if number == 1 else f"{name}{number}"
