"""The idle time of DualPipe, relative to 1F1B, on 4 ranks with sleeping layers and a shaped link.

    tests/bench/dualpipe.py [--mbit 25] [--microbatches 8] [--rounds 3] [--json FILE]

A layer sleeps equally long for its forward pass, its input gradient and its weight gradient. Idle time is the time of
`run.step` minus the time asleep, averaged over the ranks, so it includes transfers and Python's own work. All ranks
share one link: the loopback interface of a new network namespace, limited with `tc`. With experts, the defaults make
the all-to-all of a forward pass as long as its computation. The schedules alternate. Needs root.

With `pp=2 ep=2` and 8 microbatches, DualPipe leaves 10 of a rank's 32 passes without a partner, and each of them waits
for two all-to-alls of time a. It also idles for one pass of time t. 1F1B waits for all 64, and idles for 6 t + 8 a. So
the ratio is at least (t + 20 a) / (6 t + 72 a), or 0.25 with the defaults. That leaves out the transfers between
stages, of which DualPipe has twice as many on the same link.
"""

import argparse
import ctypes
import os
import secrets
import subprocess
import time
from pathlib import Path
from typing import Any

import common
import torch
import torch.distributed as dist
from firefly import scale
from firefly.scale.experts import MixtureOfExperts
from torch import nn

CLONE_NEWNET = 0x40000000
RANKS, TOKENS, WIDTH = 4, 256, 64
# The number of layers, which is two per pipeline rank.
PLANS = {"pp=4": 8, "pp=2 ep=2": 4}
slept: list[float] = []


def sleep(seconds: float) -> None:
    started = time.perf_counter()
    time.sleep(seconds)
    slept.append(time.perf_counter() - started)


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, forward: float, backward: float) -> torch.Tensor:
        ctx.seconds = backward
        sleep(forward)
        return tensor.clone()

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        sleep(ctx.seconds)
        return grads[0], None, None


class Sleeper(nn.Module):
    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds, self.weight = seconds, nn.Parameter(torch.zeros(WIDTH))

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return Sleep.apply(hidden, self.seconds, self.seconds) + Sleep.apply(self.weight, 0, self.seconds)


class Layer(nn.Module):
    """With experts, half of the time goes to them. Each token visits the experts of both ranks."""

    def __init__(self, seconds: float, experts: bool) -> None:
        super().__init__()
        self.attention = Sleeper(seconds / 2)
        self.mlp = MixtureOfExperts(WIDTH, 2, 2, lambda: Sleeper(seconds / 2)) if experts else Sleeper(seconds / 2)

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return self.mlp(self.attention(hidden))


class Model(nn.Module):
    def __init__(self, layers: int, seconds: float, experts: bool) -> None:
        super().__init__()
        self.positions = nn.Parameter(torch.zeros(1))
        self.layers = nn.Sequential(*(Layer(seconds, experts) for _ in range(layers)))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers(inputs + self.positions).square().mean()


def measure(rank: int, ranks: int, port: int, plan: str, args: argparse.Namespace) -> dict[str, list[list[float]]]:
    """Returns the seconds of each schedule's steps, and their idle seconds."""
    torch.set_num_threads(1)
    # Ranks of one node would use shared memory instead of the link.
    os.environ.update(FIREFLY_NODE_ID=f"node {rank}", FIREFLY_BIND_ADDR="127.0.0.1")
    dist.init_process_group("ffreduce", store=dist.TCPStore("127.0.0.1", port), rank=rank, world_size=ranks)
    batch, runs = torch.randn(args.microbatches, TOKENS, WIDTH), {}
    for schedule in "1f1b", *args.schedules:
        run = runs[schedule] = scale.start(f"{plan} microbatch=1 schedule={schedule}")
        run.shard(Model(PLANS[plan], args.seconds, run.plan.ep > 1), lambda params: torch.optim.SGD(params, 1e-3))
        run.step(batch)
    found: dict[str, list[list[float]]] = {schedule: [] for schedule in runs}
    for _ in range(args.rounds):
        for schedule, run in runs.items():
            dist.barrier()
            slept.clear()
            started = time.perf_counter()
            run.step(batch)
            took = time.perf_counter() - started
            dist.all_reduce(times := torch.tensor([took, took - sum(slept)]))
            found[schedule].append((times / ranks).tolist())
    dist.destroy_process_group()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--plans", nargs="+", choices=PLANS, default=list(PLANS))
    parser.add_argument("--schedules", nargs="+", default=["dualpipe"], help="those beside 1f1b")
    parser.add_argument("--mbit", type=int, default=25, help="speed of the link")
    parser.add_argument("--seconds", type=float, default=0.16, help="duration of each of a layer's three passes")
    parser.add_argument("--microbatches", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        raise SystemExit("dualpipe.py cannot create a network namespace; run it as root")
    shape = f"tc qdisc add dev lo root tbf rate {args.mbit}mbit burst 16kb latency 500ms"
    for command in "ip link set lo mtu 9000 up", shape:
        subprocess.run(command.split(), check=True)
    os.environ["FIREFLY_JOB_SECRET"] = secrets.token_hex(32)
    results: dict[str, dict[str, Any]] = {}
    for plan in args.plans:
        found = common.on_ranks(RANKS, measure, plan, args)
        for schedule, steps in found.items():
            ratios = [idle / usual for (_, idle), (_, usual) in zip(steps, found["1f1b"], strict=True)]
            columns = zip(("step", "idle", "ratio"), (*zip(*steps, strict=True), ratios), strict=True)
            results[f"{plan} {schedule}"] = {name: common.spread(list(values)) for name, values in columns}
    rows = [[name, *map(common.text, result.values())] for name, result in results.items()]
    common.table("pipeline schedules", ["plan", "step, s", "idle, s", "idle relative to 1F1B"], rows)
    common.write(args.json, {"mbit": args.mbit, "microbatches": args.microbatches, "plans": results})


if __name__ == "__main__":
    main()
