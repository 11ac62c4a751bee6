"""The cost of checkpointing: firefly.checkpoint, torch.save and torch.distributed.checkpoint, interleaved.

    checkpoint.py --folder DIR [--gb 1] [--rounds 7] [--json FILE]
    checkpoint.py --folder DIR --cold-load MOUNT [--gb 1] [--rounds 7] [--json FILE]

A round has 20 steps, each a sleep that stands for accelerator time. A save starts at the first step and must finish
within the round. Added time is relative to a round without a save. CPU time includes DCP's helper process.

--cold-load instead compares loads of weights from an fs3 mount and from the local directory DIR. It needs root.
"""

import argparse
import os
import resource
import shutil
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from common import drop_caches, spread, table, text, write
from firefly.checkpoint import Checkpoints
from safetensors.torch import load_file, save_file
from torch import nn
from torch.distributed.checkpoint import _async_process_executor as process_mode
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

STEPS = 20
STEP = 0.3
TICK = os.sysconf("SC_CLK_TCK")
TENSOR_MIB = 16
LOAD_TARGETS = {"safetensors": 1.3, "torch.load": 1.1, "firefly.checkpoint": 1.1}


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


def cold_load_seconds(places: dict[str, Path], mib: int, rounds: int) -> dict[str, dict[str, list[float]]]:
    """The seconds of each round by loader and place, for loads of weights into a model after dropping the caches."""
    weights = {f"layer{number}": torch.rand(TENSOR_MIB << 18) for number in range(max(1, mib // TENSOR_MIB))}
    model = {name: torch.zeros_like(tensor) for name, tensor in weights.items()}

    def with_safetensors(directory: Path) -> None:
        for name, tensor in load_file(directory / "weights.safetensors").items():
            model[name].copy_(tensor)

    def with_torch(directory: Path) -> None:
        for name, tensor in torch.load(directory / "weights.pt").items():
            model[name].copy_(tensor)

    def with_firefly(directory: Path) -> None:
        # A new object, because a restarted job has no staging buffer yet.
        Checkpoints(directory / "firefly").load(model)

    loaders = {"safetensors": with_safetensors, "torch.load": with_torch, "firefly.checkpoint": with_firefly}
    seconds: dict[str, dict[str, list[float]]] = {loader: {place: [] for place in places} for loader in loaders}
    with ExitStack() as cleanup:
        directories = {
            place: Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=path))) for place, path in places.items()
        }
        for directory in directories.values():
            save_file(weights, directory / "weights.safetensors")
            torch.save(weights, directory / "weights.pt")
            checkpoints = Checkpoints(directory / "firefly")
            checkpoints.save(0, weights)
            checkpoints.wait()
            del checkpoints
        for turn in range(rounds):
            for loader, load in loaders.items():
                for place in list(places)[:: -1 if turn % 2 else 1]:
                    for tensor in model.values():
                        tensor.zero_()
                    if not drop_caches():
                        raise SystemExit("cannot measure cold loads: dropping the caches needs root")
                    began = time.perf_counter()
                    load(directories[place])
                    seconds[loader][place].append(time.perf_counter() - began)
                    if not all(torch.equal(model[name], tensor) for name, tensor in weights.items()):
                        raise SystemExit(f"{loader} loaded wrong weights from {directories[place]}")
    return seconds


def report_cold_loads(options: argparse.Namespace) -> None:
    places = {"mount": options.cold_load, "local": options.folder}
    seconds = cold_load_seconds(places, round(options.gb * 1024), options.rounds)
    ratios = {name: [a / b for a, b in zip(took["mount"], took["local"], strict=True)] for name, took in seconds.items()}
    rows = [
        [name, *(text(spread(each)) for each in (*seconds[name].values(), ratios[name])), f"<= {target}"]
        for name, target in LOAD_TARGETS.items()
    ]
    head = ["through", "mount s", "local disk s", "relative to the local disk", "target"]
    table(f"cold load of {options.gb:g} GiB of weights", head, rows)
    write(options.json, {"bench": "cold load", "gib": options.gb, "seconds": seconds, "ratios": ratios})


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--folder", type=Path, required=True)
    arguments.add_argument("--cold-load", type=Path, metavar="MOUNT")
    arguments.add_argument("--gb", type=float, default=1)
    arguments.add_argument("--rounds", type=int, default=7)
    arguments.add_argument("--json", type=Path)
    options = arguments.parse_args()
    if options.cold_load:
        return report_cold_loads(options)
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
