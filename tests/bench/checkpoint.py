"""The cost of checkpointing: firefly.checkpoint, torch.save and torch.distributed.checkpoint, interleaved.

    checkpoint.py --folder DIR [--gb 1] [--rounds 7] [--json FILE]

A round has 20 steps, each a sleep that stands for accelerator time. A save starts at the first step and must finish
within the round. Added time is relative to a round without a save. CPU time includes DCP's helper process.
"""

import argparse
import os
import resource
import shutil
import statistics
import time
import warnings
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from common import spread, table, text, write
from firefly.checkpoint import Checkpoints
from torch import nn
from torch.distributed.checkpoint import _async_process_executor as process_mode
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

STEPS = 20
STEP = 0.3
TICK = os.sysconf("SC_CLK_TCK")


def trainer(gb: float) -> tuple[nn.Module, torch.optim.Optimizer, float]:
    """A transformer and optimizer with about `gb` GB of state, and their exact size."""
    width = 768
    layers = max(1, round(gb * 1e9 / (12 * 12 * width**2)))
    model = nn.Sequential(*(nn.TransformerEncoderLayer(width, 12, 4 * width) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    optimizer.zero_grad()
    return model, optimizer, 12 * sum(parameter.numel() for parameter in model.parameters()) / 1e9


def cpu_seconds(helper: int | None) -> float:
    """CPU seconds of this process and its helper."""
    own = resource.getrusage(resource.RUSAGE_SELF)
    total = own.ru_utime + own.ru_stime
    if helper is not None:
        fields = Path(f"/proc/{helper}/stat").read_text().rpartition(")")[2].split()
        total += (int(fields[11]) + int(fields[12])) / TICK
    return total


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--folder", type=Path, required=True)
    arguments.add_argument("--gb", type=float, default=1)
    arguments.add_argument("--rounds", type=int, default=7)
    arguments.add_argument("--json", type=Path)
    options = arguments.parse_args()
    folder = options.folder / "checkpoints"
    warnings.filterwarnings("ignore")
    model, optimizer, gb = trainer(options.gb)
    # The process mode of torch.distributed.checkpoint wants a group.
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    os.environ.setdefault("MASTER_ADDR", "127.0.0.1")
    checkpoints = Checkpoints(folder / "firefly", keep=1)
    state = {"model": model, "optimizer": optimizer}
    saved = 0

    def nothing() -> Callable[[], object]:
        return lambda: None

    def ours() -> Callable[[], object]:
        checkpoints.save(saved, state)
        return checkpoints.wait

    def synchronous() -> Callable[[], object]:
        path = folder / "torch.new"
        with open(path, "wb") as file:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            file.flush()
            os.fsync(file.fileno())
        path.replace(folder / "torch.pt")
        return lambda: None

    def process() -> Callable[[], object]:
        content = {"model": model.state_dict(), "optimizer": get_optimizer_state_dict(model, optimizer)}
        future = dcp.async_save(
            content, checkpoint_id=folder / "dcp", async_checkpointer_type=AsyncCheckpointerType.PROCESS
        )
        return future.result  # type: ignore[union-attr]

    methods = {"no save": nothing, "firefly.checkpoint": ours, "torch.save, fsync": synchronous, "DCP, process": process}
    walls: dict[str, list[float]] = {name: [] for name in methods}
    cpus: dict[str, list[float]] = {name: [] for name in methods}
    try:
        for number in range(options.rounds + 1):
            for name, save in methods.items():
                saved += 1
                daemon = process_mode._CHECKPOINT_PROCESS
                helper = None if daemon is None else daemon._save_process.pid
                cpu, began = cpu_seconds(helper), time.perf_counter()
                finish = save()
                for _ in range(STEPS):
                    time.sleep(STEP)
                finish()
                wall = time.perf_counter() - began
                if number:  # the first round allocates memory and starts processes
                    walls[name].append(wall)
                    cpus[name].append(cpu_seconds(helper) - cpu)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        dist.destroy_process_group()

    base_wall, base_cpu = statistics.median(walls["no save"]), statistics.median(cpus["no save"])
    added = {name: [each - base_wall for each in walls[name]] for name in methods}
    used = {name: [(each - base_cpu) / gb for each in cpus[name]] for name in methods}
    rows = [[name, text(spread(added[name]), 3), text(spread(used[name]), 2)] for name in methods]
    table(f"{gb:.2f} GB saved every {STEPS} steps of {STEP} s", ["", "added s", "CPU s per GB"], rows)
    wall_ratio = [a / b for a, b in zip(added["firefly.checkpoint"], added["torch.save, fsync"], strict=True)]
    cpu_ratio = [a / b for a, b in zip(used["firefly.checkpoint"], used["DCP, process"], strict=True)]
    table(
        "firefly.checkpoint relative to its baselines",
        ["", "target", "ratio"],
        [
            ["added time, relative to torch.save with fsync", "<= 0.05", text(spread(wall_ratio), 3)],
            ["CPU time per GB, relative to DCP's process mode", "<= 0.25", text(spread(cpu_ratio), 3)],
        ],
    )
    ratios = {"wall_ratio": wall_ratio, "cpu_ratio": cpu_ratio}
    write(options.json, {"gb": gb, "added_s": added, "processor_s_per_gb": used, **ratios})


if __name__ == "__main__":
    main()
