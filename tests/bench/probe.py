"""The cost of the PyTorch probe: CPU time per training step, and at the start of a process.

Processes with and without the probe take turns of a few steps, so that all see the same load. The model is tiny, so
that the difference is measurable. In a third process the hooks are empty, which gives the floor for the probe's cost.
"""

import argparse
import importlib.util
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import common
import torch
import torch._dynamo  # the first optimizer imports it
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

ENTRY = Path(__file__).resolve().parents[2] / "agent" / "probe" / "sitecustomize.py"
STEPS_PER_TURN = 10
VARIANTS = ("plain", "probe", "empty hooks")


def activate() -> None:
    """Loads the probe as `import torch` does, without cached byte code."""
    sys.dont_write_bytecode, sys.pycache_prefix = True, os.environ["FIREFLY_TRACE"]
    spec = importlib.util.spec_from_file_location("probe_entry", ENTRY)
    assert spec and spec.loader
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
    sys.meta_path[0].on_import(torch)  # type: ignore[attr-defined]


def empty_hooks() -> None:
    """Keeps the probe's wrappers, but they observe nothing."""
    hooks = sys.modules["_firefly_probe.hooks"]
    for kind in vars(hooks).values():
        # This one wraps the optimizer's step.
        if isinstance(kind, type) and issubclass(kind, hooks.Hook) and kind is not hooks.NewOptimizer:
            kind.begin, kind.end = hooks.Hook.begin, hooks.Hook.end  # type: ignore[attr-defined]


def training(is_distributed: bool) -> Iterator[None]:
    model: nn.Module = nn.Linear(4, 4)
    if is_distributed:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    for batch in DataLoader(TensorDataset(torch.ones(100_000, 4))):
        loss = model(batch[0]).square().mean()
        loss.backward()
        if is_distributed:
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            dist.all_reduce(loss.detach())
        optimizer.step()
        optimizer.zero_grad()
        yield


def serve(connection: Connection, variant: str, is_distributed: bool) -> None:
    """Runs each requested number of steps, and replies with the process's CPU seconds per step."""
    if variant != "plain":
        activate()
    if variant == "empty hooks":
        empty_hooks()
    steps = training(is_distributed)
    while count := connection.recv():
        start = time.process_time()
        for _ in range(count):
            next(steps)
        connection.send((time.process_time() - start) / count)


def measure(turns: list[int], is_distributed: bool) -> list[list[float]]:
    """For each turn, the seconds per step of each variant."""
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        os.environ["FIREFLY_TRACE"] = directory
        processes = {}
        for variant in VARIANTS:
            connection, end = context.Pipe()
            processes[connection] = context.Process(target=serve, args=(end, variant, is_distributed), daemon=True)
            processes[connection].start()
            end.close()

        def turn(connection: Connection, count: int) -> float:
            connection.send(count)
            return connection.recv()

        seconds = [[turn(connection, count) for connection in processes] for count in turns]
        for connection, process in processes.items():
            connection.send(0)
            process.join()
        files = [path.read_bytes() for path in Path(directory).glob("*.probe")]
    if len(files) != 1 or b'"error"' in files[0]:
        sys.exit("cannot measure the probe, because it turned itself off; run python/tests/test_probe.py")
    return seconds


def background_seconds(steps: int) -> float:
    """The CPU time per step of the probe's own thread. It runs twice a second, so the median of the turns lacks it."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        os.environ["FIREFLY_TRACE"] = directory
        activate()
        loop, start = training(False), time.process_time() - time.thread_time()
        for _ in range(steps):
            next(loop)
        # The last samples are written within this time.
        time.sleep(0.6)
        seconds = time.process_time() - time.thread_time() - start
        sys.modules["_firefly_probe"].probe.finish()
    return seconds / steps


def start_seconds() -> float:
    """The CPU time to load the probe and to create its file, in a new interpreter that has imported torch."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        os.environ["FIREFLY_TRACE"] = directory
        start = time.process_time()
        activate()
        probe = sys.modules["_firefly_probe"].probe
        probe.trainer.note_training()
        seconds = time.process_time() - start
        probe.finish()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=100)
    parser.add_argument("--starts", type=int, default=3)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    torch.set_num_threads(1)
    # A migration to another core would cost more than the probe.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    turns = [STEPS_PER_TURN] * (options.turns + 1)
    cases = {"a DataLoader": measure(turns, False), "also DDP, clipping and an all-reduce": measure(turns, True)}
    steps = {
        name: {
            "without": common.spread([plain * 1e6 for plain, _, _ in seconds[1:]]),
            "added": common.spread([(probed - plain) * 1e6 for plain, probed, _ in seconds[1:]]),
            "floor": common.spread([(empty - plain) * 1e6 for plain, _, empty in seconds[1:]]),
        }
        for name, seconds in cases.items()
    }
    rows = [[name, *(common.text(value, 0) for value in case.values())] for name, case in steps.items()]
    common.table(
        "CPU time per step (µs)", ["step with", "without the probe", "added by the probe", "by empty hooks"], rows
    )
    with multiprocessing.get_context("fork").Pool(1) as pool:
        background = pool.apply(background_seconds, (sum(turns),)) * 1e6
    print(f"\nCPU time per step in the background thread (µs): {background:.0f}")
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        start = common.spread([pool.apply(start_seconds) * 1e3 for _ in range(options.starts)])
    print(f"CPU time at the start (ms): {common.text(start, 0)}")
    common.write(options.json, {"step_us": steps, "background_us": background, "start_ms": start})


if __name__ == "__main__":
    main()
