"""A comparison of a trainer on Gloo or NCCL with the same trainer under the probe, on ffreduce, and with
its NCCL calls routed to ffreduce.

The ranks are forked, so a trainer is imported once for all variants and configurations.
"""

import ctypes
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import firefly
import probed
import torch
import torch._dynamo  # slow to import: once here instead of in every rank
import torch.distributed as dist
from harness import run

RANKS = 2
STEPS = 4
CHECKPOINT_STEP = 2
WATCHDOG_SECONDS = 600

Train = Callable[[Any, Path, bool], list[float]]
"""`train(configuration, directory, resume)` returns the loss of each step that it ran.

Without `resume` it runs all steps, and saves after CHECKPOINT_STEP. With `resume` it continues from that checkpoint.
"""


def losses_of(variant: str, train: Train, configurations: dict[str, Any], directory: Path, extra_steps: int) -> list:
    """For each rank and configuration, the losses of the complete run and of the resumed run."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def rank_body(_rank: int) -> dict:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(store.port), LOCAL_WORLD_SIZE=str(RANKS))
        os.environ.update(TORCHELASTIC_USE_AGENT_STORE="True", TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
        if variant == "ffreduce":
            firefly.install_as("gloo", "nccl")
        os.environ.update(FIREFLY_NCCL="ffreduce" if variant == "routed" else "nccl", FIREFLY_NCCL_MIN_BYTES="1")
        if variant != "control":
            probed.activate(directory)
        losses = {}
        for name, configuration in configurations.items():
            output = directory / variant / name
            output.mkdir(parents=True, exist_ok=True)
            losses[name] = [train(configuration, output, resume) for resume in (False, True)]
        if variant == "ffreduce":
            assert firefly.stats()["ops_completed"] > 0
        if variant == "routed":
            assert ctypes.CDLL(None).ffnccl_routed_bytes() != 0
        if variant != "control":
            assert probed.status().steps == len(configurations) * (STEPS + len(steps(resume=True)) + extra_steps)
        return losses

    return run(RANKS, rank_body, init=False, watchdog=WATCHDOG_SECONDS)


def compare(train: Train, configurations: dict[str, Any], directory: Path, extra_steps: int = 0) -> None:
    """A sum of two numbers does not depend on their order, so the losses on two ranks are exactly equal.

    `extra_steps` are the optimizer steps of a configuration for which `train` returns no loss.
    """
    control = losses_of("control", train, configurations, directory, extra_steps)
    for name in configurations:
        # The last rank has the loss of a pipeline.
        complete, resumed = control[-1][name]
        assert len(set(complete)) == STEPS and all(map(math.isfinite, complete)), name
        assert resumed == complete[CHECKPOINT_STEP:], name
    has_library = hasattr(ctypes.CDLL(None), "ffnccl_routed_bytes")
    for variant in ("probe", "ffreduce", *["routed"] * has_library):
        assert losses_of(variant, train, configurations, directory, extra_steps) == control, variant


def steps(resume: bool) -> range:
    return range(CHECKPOINT_STEP + 1 if resume else 1, STEPS + 1)


def small_model() -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 8))


def batch(step: int) -> torch.Tensor:
    """It differs between ranks, so that a missing reduction changes the next loss."""
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(step * RANKS + dist.get_rank()))
