"""The model, data and optimizer of the training scripts in this directory, with the faults of a plan.

No script imports Firefly. TRIAL_DIRECTORY has the plan in `plan.json`, and each rank records what really
happened in `events-RANK` there. Steps mostly sleep, so that many jobs fit on a small machine.
"""

import gc
import json
import os
import signal
import statistics
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

DIRECTORY = Path(os.environ["TRIAL_DIRECTORY"])
CHECKPOINTS = DIRECTORY / "checkpoints"
PLAN = json.loads((DIRECTORY / "plan.json").read_text())
ON_GPU = PLAN["backend"] == "nccl"
BACKEND = "nccl" if ON_GPU else "gloo"
RANK = int(os.environ.get("RANK", "0"))
WIDTH = 8
EVALUATION_BATCH_SECONDS = 2
# The healthy steps before a straggler, from which its delay is computed.
BASELINE_STEPS = 25


def record(kind: str, **details: Any) -> None:
    with open(DIRECTORY / f"events-{RANK}", "a") as events:
        events.write(json.dumps({"kind": kind, "time": time.time(), "pid": os.getpid(), **details}) + "\n")


def line_below(distance: int = 1) -> str:
    return f"{Path(__file__).name}:{sys._getframe(1).f_lineno + distance}"


class Progress:
    """The optimizer steps of this process."""

    def __init__(self) -> None:
        self.step = 0
        self.times: list[float] = []
        self.delays: dict[int, float] = {}
        self.batches = 0
        # Faults are injected only in the first attempt.
        self.faults = [] if (DIRECTORY / f"events-{RANK}").exists() else PLAN["faults"]

    def stepped(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self.step = int(next(iter(optimizer.state.values()))["step"])
        self.times.append(time.monotonic())
        record("step", step=self.step)

    def fault(self, kind: str, step: int) -> int | None:
        """The index of the fault of this kind that this rank has in this step."""
        for index, fault in enumerate(self.faults):
            if (fault["kind"], fault["rank"]) == (kind, RANK) and 0 <= step - fault["step"] < fault["steps"]:
                return index
        return None

    def delay(self, fault: int) -> None:
        if fault not in self.delays:
            recent = self.times[-BASELINE_STEPS:]
            step_seconds = statistics.median(end - start for start, end in pairwise(recent))
            self.delays[fault] = PLAN["slowdown"] * step_seconds
        began = time.monotonic()
        time.sleep(self.delays[fault])
        record("delay", fault=fault, seconds=time.monotonic() - began)


progress = Progress()


def deadlock(fault: int) -> None:
    lock = threading.Lock()
    lock.acquire()
    signal.signal(signal.SIGCONT, lambda *_: lock.release())
    record("fault", fault=fault, line=line_below())
    lock.acquire()


class Garbage:
    """A reference cycle that takes long to collect."""

    def __init__(self, fault: int) -> None:
        self.fault, self.cycle = fault, self

    def __del__(self) -> None:
        progress.delay(self.fault)


def inject(step: int) -> None:
    if (fault := progress.fault("code", step)) is not None:
        deadlock(fault)
    if (fault := progress.fault("file", step)) is not None:
        record("fault", fault=fault, line=line_below())
        (DIRECTORY / "fifo").read_bytes()
    if (fault := progress.fault("stopped", step)) is not None:
        record("fault", fault=fault, line=line_below())
        os.kill(os.getpid(), signal.SIGSTOP)
    if (fault := progress.fault("crash", step)) is not None:
        record("fault", fault=fault, line=line_below())
        raise ValueError("injected crash")
    if (fault := progress.fault("computation", step)) is not None:
        progress.delay(fault)
    if (fault := progress.fault("gc", step)) is not None:
        Garbage(fault)
        gc.collect(0)


def slow_compiler(graph: torch.fx.GraphModule, _inputs: object) -> Callable[..., Any]:
    """It waits as Inductor waits for its compiler processes, and not equally long on all ranks."""
    time.sleep(PLAN["compilation_seconds"] * (RANK + 1) / dist.get_world_size())
    return graph.forward


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(WIDTH, WIDTH)
        self.metrics: Any = None

    def count_samples(self, inputs: torch.Tensor, step: int) -> None:
        """A collective in a second group, which a rank can skip without a mismatch in the gradients' group."""
        if self.metrics is None:
            record("first")
            self.metrics = dist.new_group()
        samples = torch.ones(1, device=inputs.device)
        if (fault := progress.fault("skipped-collective", step)) is not None:
            record("fault", fault=fault, line=line_below(2))
        else:
            dist.all_reduce(samples, group=self.metrics)
        samples.item()

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            step = progress.step + 1
            self.count_samples(inputs, step)
            inject(step)
            if step == PLAN["compilation_step"]:
                torch.compile(lambda values: values.sin(), backend=slow_compiler)(inputs)
        time.sleep(PLAN["step_seconds"] if self.training else EVALUATION_BATCH_SECONDS)
        return {"loss": (self.layer(inputs) - labels).square().mean()}


def decode(is_training: bool) -> dict[str, torch.Tensor]:
    progress.batches += is_training
    if is_training and (fault := progress.fault("data", progress.batches)) is not None:
        progress.delay(fault)
    inputs = torch.randn(1, WIDTH)
    return {"inputs": inputs, "labels": -inputs}


class Batch:
    """It is decoded while the trainer receives it from the worker, so that prefetching hides no part of a delay."""

    def __init__(self, samples: list[bool]) -> None:
        self.is_training = samples[0]

    def __reduce__(self) -> tuple:
        return decode, (self.is_training,)


class Data(torch.utils.data.Dataset):
    def __init__(self, is_training: bool) -> None:
        self.is_training = is_training
        self.reads = 0

    def __len__(self) -> int:
        batches = PLAN["steps"] if self.is_training else max(1, PLAN["evaluation_seconds"] // EVALUATION_BATCH_SECONDS)
        return int(batches * PLAN["ranks"])

    def __getitem__(self, _index: int) -> bool:
        self.reads += 1
        if self.is_training and (fault := progress.fault("loader", self.reads)) is not None:
            deadlock(fault)
        return self.is_training


def loader(is_training: bool) -> torch.utils.data.DataLoader:
    data = Data(is_training)
    sampler: torch.utils.data.Sampler = torch.utils.data.DistributedSampler(data, PLAN["ranks"], RANK, shuffle=False)
    return torch.utils.data.DataLoader(data, sampler=sampler, num_workers=1, collate_fn=Batch)


class SlowToSave:
    """A part of the optimizer's state that makes every trainer's checkpoint slow."""

    def __deepcopy__(self, _memo: object) -> "SlowToSave":
        return self

    def __reduce__(self) -> tuple:
        time.sleep(PLAN["checkpoint_seconds"])
        record("checkpoint", step=progress.step, seconds=PLAN["checkpoint_seconds"])
        return OrderedDict, ()


def optimizer_for(model: torch.nn.Module) -> torch.optim.Optimizer:
    optimizer = torch.optim.Adam([{"params": list(model.parameters()), "extra": SlowToSave()}], foreach=False)
    optimizer.register_step_post_hook(progress.stepped)
    return optimizer


def start_process_group() -> torch.device:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if ON_GPU else torch.device("cpu")
    if ON_GPU:
        torch.cuda.set_device(device)
    dist.init_process_group(BACKEND)
    return device


def to_device(batch: dict[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
    return {name: tensor.to(device) for name, tensor in batch.items()}
