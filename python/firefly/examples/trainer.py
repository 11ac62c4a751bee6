"""The options, training loop and loss plot that the firefly.scale examples share."""

import argparse
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from firefly import job, scale

__all__ = ["curve", "train"]

_EIGHTHS = " ▁▂▃▄▅▆▇█"


def train(
    about: str,
    make: Callable[[], nn.Module],
    dataset: Any,
    loss: Callable[[Any, Any], torch.Tensor],
    *,
    batch: int,
    epochs: int,
    rate: float,
) -> None:
    """Trains the model that `make` returns with AdamW, under the plan from the command line. `about` is for --help."""
    parser = argparse.ArgumentParser(description=about)
    parser.add_argument("--plan", help='parallelism plan, such as "dp=2 tp=2" [env: FIREFLY_PLAN]')
    parser.add_argument("--backend", help="torch.distributed backend: ffreduce (default on the CPU), gloo, nccl")
    parser.add_argument("--batch", type=int, default=batch, help="global batch size [%(default)s]")
    parser.add_argument("--epochs", type=int, default=epochs, help="number of epochs [%(default)s]")
    parser.add_argument("--steps", type=int, help="stop after this many steps")
    parser.add_argument("--rate", type=float, default=rate, help="learning rate [%(default)s]")
    parser.add_argument("--checkpoints", metavar="DIR", help="directory to resume from and save checkpoints to")
    parser.add_argument("--every", type=int, default=100, metavar="STEPS", help="checkpoint interval [%(default)s]")
    options = parser.parse_args()

    run = scale.start(options.plan, backend=options.backend)
    run.shard(make(), lambda params: torch.optim.AdamW(params, lr=options.rate), loss)

    is_main = dist.get_rank() == 0
    # With the underscore, a resume starts this list again, like the timer.
    _losses: list[float] = []
    began = time.monotonic()
    batches = run.batches(
        dataset, options.batch, epochs=options.epochs, checkpoints=options.checkpoints, every=options.every
    )
    for samples in batches:
        value = run.step(samples, clip=1.0).item()
        if not run.last:
            # With `reproducible` a batch comes in microbatches.
            continue
        _losses.append(value)
        step = run.steps + 1
        if is_main:
            job.report(loss=value)
        if is_main and step % 20 == 0:
            recent = _losses[-20:]
            print(f"step {step}: loss {sum(recent) / len(recent):.3f}", flush=True)
        if step == options.steps:
            run.stop()
    seconds = time.monotonic() - began
    digest = run.digest()
    if is_main:
        if _losses:
            print(f"\nloss\n{curve(_losses)}\n")
        print(
            f"{len(_losses)} steps, {len(_losses) / seconds:.1f} per second; "
            f"digest of weights and optimizer: {digest[:16]}"
        )
    dist.destroy_process_group()


def curve(values: Sequence[float], width: int = 72, height: int = 8) -> str:
    """Plots values as columns of text. More than `width` values are averaged."""
    width = min(width, len(values))
    ends = [len(values) * column // width for column in range(width + 1)]
    means = [sum(values[a:b]) / (b - a) for a, b in pairwise(ends)]
    low, high = min(means), max(means)
    # The minimum gets a visible bar too.
    eighths = [1 + round((mean - low) / ((high - low) or 1) * (8 * height - 1)) for mean in means]
    rows = ["".join(_EIGHTHS[min(max(top - 8 * row, 0), 8)] for top in eighths) for row in reversed(range(height))]
    names = {0: f"{high:.3f}", height - 1: f"{low:.3f}"}
    return "\n".join(f"{names.get(at, ''):>8} {row}".rstrip() for at, row in enumerate(rows))
