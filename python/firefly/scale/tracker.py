"""Training metrics: loss, throughput and MFU, for the log, the web UI, TensorBoard and Weights & Biases."""

import os
from collections import defaultdict
from collections.abc import Callable, Mapping
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist

from firefly import job
from firefly._logging import get_logger

from .flops import Cost, count_tokens, transformer_cost
from .run import Run
from .tree import count_samples
from .world import gather, is_dry_run

__all__ = ["TensorBoard", "Tracker", "WandB"]

Writer = Callable[[int, Mapping[str, float]], object]

_log = get_logger("firefly.scale")


class Tracker:
    """Reports the metrics of a run to the log, the web UI and `writers`. Create it on all ranks, after `Run.shard`.

    writers          functions of the step and a dictionary of metrics. Only rank 0 calls them
    every            steps between reports
    peak_flops       the peak operations per second of one rank's device. With it, `mfu` is reported
    flops_per_token  the operations of a forward and a backward pass; by default derived from a Hugging Face model
    """

    def __init__(
        self,
        run: Run,
        *writers: Writer,
        every: int = 10,
        peak_flops: float | None = None,
        flops_per_token: float | None = None,
    ) -> None:
        for name, number in (("every", every), ("peak_flops", peak_flops), ("flops_per_token", flops_per_token)):
            if number is not None and not number > 0:
                raise ValueError(f"`{name}` must be positive, not {number!r}")
        if not run.parts:
            raise RuntimeError("call run.shard(model, optimizer) before creating a Tracker")
        self._run, self._writers, self._every, self._peak = run, writers, every, peak_flops
        self._cost = Cost(flops_per_token or 0)
        if peak_flops and not flops_per_token:
            self._cost = transformer_cost(run.parts)
        self._step = 0
        # The clock starts after the first step, which includes start-up work.
        self._since: float | None = None
        self._work: dict[str, Any] = defaultdict(int)
        self._values: dict[str, list[Any]] = defaultdict(list)

    def step(self, batch: Any, **values: float | torch.Tensor) -> dict[str, float] | None:
        """Records a training step on this rank's `batch`. All ranks must call it after each step.

        Returns the metrics when it reports them: the throughput, and the mean of each value over ranks and steps.
        """
        run = self._run
        if not run.repeated:
            tokens, pairs = count_tokens(batch)
            for name, amount in (("samples", count_samples(batch)), ("tokens", tokens), ("pairs", pairs)):
                self._work[name] += amount
        # With `reproducible`, a repeated microbatch or one without labels has no loss of its own.
        if run.weight or not run.plan.reproducible:
            for name, value in values.items():
                self._values[name].append(value.detach() if isinstance(value, torch.Tensor) else value)
        if not run.last:
            return None
        # `run.steps` includes the steps before a restart, but does not advance with the caller's own loader.
        self._step = max(self._step, run.steps) + 1
        metrics = self._collect() if self._step % self._every == 0 else None
        if metrics is not None or self._since is None:
            self._since = perf_counter()
            self._work.clear()
        if metrics:
            self.log(**metrics)
        return metrics

    def log(self, **values: float | torch.Tensor) -> None:
        """Reports rank 0's values at the latest step, such as evaluation results."""
        if dist.get_rank() == 0 and not is_dry_run():
            step, numbers = self._step or self._run.steps, {name: float(value) for name, value in values.items()}
            _log.info("step %d: %s", step, ", ".join(f"{name} {number:.5g}" for name, number in numbers.items()))
            job.report(**numbers)
            for writer in self._writers:
                writer(step, numbers)

    def _collect(self) -> dict[str, float]:
        # Converting the tensors waits for the device, so it must precede reading the clock.
        work = {name: float(amount) for name, amount in self._work.items()}
        values = {name: [float(value) for value in each] for name, each in self._values.items()}
        seconds = 0.0 if self._since is None else perf_counter() - self._since
        self._values.clear()
        ranks = gather((work, values, seconds), self._run.mesh["dp"].get_group())
        merged: dict[str, list[float]] = defaultdict(list)
        for name, each in (item for _, theirs, _ in ranks for item in theirs.items()):
            merged[name] += each
        metrics = {name: sum(each) / len(each) for name, each in merged.items()}
        if seconds := max(theirs for _, _, theirs in ranks):
            rate = {
                name: sum(each[0].get(name, 0) for each in ranks) / seconds for name in ("samples", "tokens", "pairs")
            }
            metrics["samples_per_second"] = rate["samples"]
            if rate["tokens"]:
                metrics["tokens_per_second"] = rate["tokens"]
            if rate["tokens"] and self._peak:
                flops = rate["tokens"] * self._cost.per_token + rate["pairs"] * self._cost.per_pair
                metrics["mfu"] = flops / (self._peak * dist.get_world_size())
        return metrics


class TensorBoard:
    """A writer for `Tracker` that creates event files in `directory`. It needs the package `tensorboard`."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._open = lambda step: SummaryWriter(os.fspath(directory), purge_step=step)
        self._writer: Any = None

    def __call__(self, step: int, metrics: Mapping[str, float]) -> None:
        # A resumed run replaces the events that its predecessor wrote from this step on.
        self._writer = self._writer or self._open(step)
        for name, number in metrics.items():
            self._writer.add_scalar(name, number, step)
        self._writer.flush()


class WandB:
    """A writer for `Tracker` that logs to Weights & Biases. `settings` are the arguments of `wandb.init`."""

    def __init__(self, **settings: Any) -> None:
        import wandb  # type: ignore[import-not-found, unused-ignore]

        self._open = lambda: wandb.init(**settings)
        self._run: Any = None

    def __call__(self, step: int, metrics: Mapping[str, float]) -> None:
        if self._run is None:
            self._run = self._open()
            # W&B drops data for earlier values of its own step counter, which a resumed run would repeat.
            self._run.define_metric("*", step_metric="step")
        self._run.log({**metrics, "step": step})
