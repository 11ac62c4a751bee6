"""`check --verify`: a few real steps of a training script under a plan and in one process, compared by parameter."""

import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from .ddp import inner
from .memory import format_bytes, parameter_bytes
from .plan import Plan, PlanError
from .processes import Finished, ScriptError, in_subprocesses, resolve_plan, run_script
from .run import Run
from .tensor import full_tensors
from .trial import disable_randomness
from .world import join

__all__ = ["verify"]

# The largest relative difference of a gradient, by whether the model computes in 16 bits.
_TOLERANCE = {False: 1e-3, True: 1e-1}
# Adam turns rounding errors of tiny gradient elements into full steps, so weights need a wider bound.
_WEIGHT_TOLERANCE = 5e-2
# A gradient below this fraction of the largest one is compared with that fraction. A key bias has only rounding noise.
_NEGLIGIBLE = {False: 1e-3, True: 1e-2}
# Weights, gradients, two optimizer moments and the copies for the comparison.
_COPIES_IN_MEMORY = 6
_CAUSES = "Usual causes: `exact=False`, statistics of the batch in the loop or the collator, or random numbers."


class _Difference(NamedTuple):
    step: int
    in_weights: bool
    order: int
    text: str


@dataclass
class _Result:
    """What one process found."""

    plan: Plan = field(default_factory=Plan)
    steps: int = 0
    largest: float = 0.0
    differences: list[_Difference] = field(default_factory=list)


def verify(script: str, arguments: Sequence[str], plan: str | None, ranks: int | None, steps: int = 3) -> int:
    """Prints whether a script trains under a plan as in one process, or the first parameter that differs.

    Returns the exit code."""
    with tempfile.TemporaryDirectory() as directory:
        train = partial(_train, script, arguments, plan, ranks, steps, directory)
        try:
            (reference,) = in_subprocesses(partial(train, None))
            size = reference.plan.dp * reference.plan.tensor_ranks * reference.plan.pp
            results = in_subprocesses(*(partial(train, rank) for rank in range(size)))
        except ScriptError as error:
            print(error, file=sys.stderr)
            return 1
    title = f"{reference.plan} on {size} rank{'s' * (size > 1)}"
    if differences := [difference for result in results for difference in result.differences]:
        first = min(differences)
        print(f"{title} differs from one process in step {first.step}: {first.text}\n{_CAUSES}")
        return 1
    if any(result.steps != reference.steps for result in results):
        print(f"{title} took {min(result.steps for result in results)} steps, but one process took {reference.steps}")
        return 1
    largest = max(result.largest for result in results)
    print(f"{title} equals one process in {reference.steps} steps without dropout; gradients are within {largest:.0e}")
    return 0


def _train(
    script: str,
    arguments: Sequence[str],
    plan: str | None,
    ranks: int | None,
    steps: int,
    directory: str,
    rank: int | None,
) -> _Result:
    """Runs the script as a rank of the plan, or as the single process if `rank` is None."""
    result = _Result()

    def start(own: str | Plan | None = None, *, backend: str | None = None) -> Run:
        wanted = result.plan = resolve_plan(plan, own, ranks)
        size = 1 if rank is None else wanted.dp * wanted.tensor_ranks * wanted.pp
        os.environ.update(RANK=str(rank or 0), LOCAL_RANK=str(rank or 0), WORLD_SIZE=str(size))
        torch.set_num_threads(max(1, torch.get_num_threads() // size))
        store = dist.HashStore() if rank is None else dist.FileStore(f"{directory}/store", size)
        single = Plan(dp=1, seed=wanted.seed, precision=wanted.precision)
        return _Run(
            single if rank is None else wanted,
            join(backend, str(wanted), store),
            result,
            directory,
            steps,
            rank is None,
        )

    # The scheduler must not take these steps for a job's progress.
    os.environ.pop("FIREFLY_CONTROL", None)
    run_script(script, arguments, start)
    if not result.steps:
        raise PlanError(f"{script} took no optimizer step: it must call firefly.scale.start and run.shard")
    return result


class _Run(Run):
    """A run that records each step as the reference, or compares each step with the record."""

    def __init__(
        self, plan: Plan, device: torch.device, result: _Result, directory: str, steps: int, records: bool
    ) -> None:
        super().__init__(plan, device)
        self._result, self._directory, self._max_steps, self._records = result, directory, steps, records
        self._low_precision = plan.precision != "auto"
        self._optimizer_steps = 0
        self._gradients: dict[str, torch.Tensor] = {}
        self._previous: dict[str, torch.Tensor] = {}

    def shard(self, model: nn.Module, optimizer: Any, loss: Any = None, **options: Any) -> Any:
        if self._records:
            _require_memory(model)
            # A bound method would be copied with a model on the meta device.
            model.register_forward_pre_hook(lambda module, _: self._note_precision(module))
        disable_randomness(model)
        model, made = super().shard(model, optimizer, loss, **options)
        number = len(self._trained)
        if self._records:
            self._previous |= {name: _copy(param) for name, param in self._parameters(number)}
        made.register_step_pre_hook(lambda *_: self._before_step(number))
        made.register_step_post_hook(lambda *_: self._after_step(number))
        return model, made

    def batches(self, dataset: Any, batch_size: int, **options: Any) -> Iterator[Any]:
        """A verification neither loads nor writes the script's checkpoints."""
        options.pop("checkpoints", None)
        return super().batches(dataset, batch_size, **options)

    def _note_precision(self, model: nn.Module) -> None:
        narrow = any(param.itemsize < 4 for param in model.parameters())
        self._low_precision |= narrow or torch.is_autocast_enabled(self.device.type)

    def _parameters(self, number: int) -> Iterator[tuple[str, nn.Parameter]]:
        for part in self._trained[number - 1].parts:
            for name, param in inner(part).named_parameters(remove_duplicate=False):
                if param.requires_grad:
                    yield name if number == 1 else f"{name} of model {number}", param

    def _before_step(self, number: int) -> None:
        self._gradients = {
            name: _copy(torch.zeros_like(param) if param.grad is None else param.grad)
            for name, param in self._parameters(number)
            # `InBackward` has freed the gradients.
            if not self._steps_in_backward
        }

    def _after_step(self, number: int) -> None:
        self._optimizer_steps += 1
        path = f"{self._directory}/{self._optimizer_steps}"
        weights = {name: _copy(param) for name, param in self._parameters(number)}
        if self._records:
            moved = {
                name: float((weight - self._previous.get(name, weight)).norm()) for name, weight in weights.items()
            }
            torch.save((self._gradients, weights, moved, self._low_precision), path)
            self._previous |= weights
        elif os.path.exists(path):
            self._compare(weights, *torch.load(path, mmap=True, weights_only=True))
        self._result.steps += number == 1
        if number == 1 and self._result.steps == self._max_steps:
            raise Finished

    def _compare(
        self,
        weights: dict[str, torch.Tensor],
        gradients: dict[str, torch.Tensor],
        wanted: dict[str, torch.Tensor],
        moved: dict[str, float],
        low_precision: bool,
    ) -> None:
        result, order = self._result, {name: index for index, name in enumerate(wanted)}
        norms = {name: float(gradient.norm()) for name, gradient in gradients.items()}
        floor = _NEGLIGIBLE[low_precision] * max(norms.values(), default=0.0)
        for name, weight in weights.items():
            if name in norms:
                error = _relative(self._gradients[name] - gradients[name], max(norms[name], floor))
                result.largest = max(result.largest, error)
                if not error <= _TOLERANCE[low_precision]:
                    text = f"the gradient of {name} is off by {error:.1%}"
                    result.differences.append(_Difference(result.steps + 1, False, order[name], text))
            if not low_precision and moved[name] and norms.get(name, floor) >= floor:
                # The weights' own rounding errors can exceed a tiny update.
                rounding = torch.finfo(torch.float32).eps * float(weight.norm()) / _WEIGHT_TOLERANCE
                error = _relative(weight - wanted[name], max(moved[name], rounding))
                if not error <= _WEIGHT_TOLERANCE:
                    text = f"{name} is off by {error:.1%} of its update"
                    result.differences.append(_Difference(result.steps + 1, True, order[name], text))


def _relative(difference: torch.Tensor, scale: float) -> float:
    return float(difference.norm()) / max(scale, sys.float_info.min)


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return full_tensors(tensor.detach()).to("cpu", torch.float32, copy=True)


def _require_memory(model: nn.Module) -> None:
    needed = _COPIES_IN_MEMORY * parameter_bytes([model])
    available = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    if needed > available:
        raise PlanError(
            f"--verify trains {type(model).__name__} in one process, which needs about {format_bytes(needed)}, but "
            f"this machine has {format_bytes(available)}: verify a configuration with fewer layers"
        )
