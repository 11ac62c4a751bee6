"""Step time of a small transformer on ffreduce, on Gloo and without communication, interleaved.

    transformer.py [--ways ddp fsdp tensor] [--ranks 2] [--rounds 30] [--json FILE]

ddp     gradients are averaged in buckets
fsdp    `fully_shard`: parameters are gathered layer by layer, gradients scattered
tensor  attention and feed-forward are sharded over the ranks: two all-reduces per layer and direction

A step is forward, backward and an SGD update, with one thread per rank, timed by the slowest rank. Ratios compare
adjacent steps. torch's "fake" backend transfers nothing, so it gives the lower bound for any backend.
"""

import argparse
import math
import os
import statistics
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from common import on_ranks, silence, spread, table, text, write
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

WIDTH, HEADS, LAYERS, TOKENS = 256, 8, 4, 32
# Sequences per step. Tensor parallelism exchanges activations, which grow with the batch. The other modes exchange
# parameters.
BATCH = {"ddp": 1, "fsdp": 1, "tensor": 16}
NAMES = ["gloo", "ffreduce", "fake"]
SHARDING = {"query": ColwiseParallel, "key": ColwiseParallel, "value": ColwiseParallel, "out": RowwiseParallel} | {
    "up": ColwiseParallel,
    "down": RowwiseParallel,
}


class Block(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = torch.nn.LayerNorm(WIDTH), torch.nn.LayerNorm(WIDTH)
        self.query, self.key, self.value, self.out = (torch.nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.up, self.down = torch.nn.Linear(WIDTH, 4 * WIDTH), torch.nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, data: torch.Tensor) -> torch.Tensor:
        normal = self.first(data)
        # With tensor parallelism, each rank has some of the heads.
        query, key, value = (
            part(normal).unflatten(-1, (-1, WIDTH // HEADS)).transpose(1, 2)
            for part in (self.query, self.key, self.value)
        )
        mixed = torch.nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        data = data + self.out(mixed.transpose(1, 2).flatten(2))
        return data + self.down(torch.nn.functional.gelu(self.up(self.second(data))))


class Trainer:
    def __init__(self, way: str, group: dist.ProcessGroup) -> None:
        torch.manual_seed(0)
        blocks = [Block() for _ in range(LAYERS)]
        self.model: torch.nn.Module = torch.nn.Sequential(*blocks)
        mesh = DeviceMesh.from_group(group, "cpu")
        if way == "ddp":
            self.model = torch.nn.parallel.DistributedDataParallel(self.model, process_group=group)
            if dist.get_backend(group) == "fake":  # its futures have no result, which DDP would take
                silence(self.model)
        elif way == "fsdp":
            for block in blocks:
                fully_shard(block, mesh=mesh)
            fully_shard(self.model, mesh=mesh)
        else:
            for block in blocks:
                parallelize_module(block, mesh, {name: style() for name, style in SHARDING.items()})
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        for _ in range(3):
            self.step(torch.randn(BATCH[way], TOKENS, WIDTH))

    def step(self, data: torch.Tensor) -> tuple[float, float]:
        """Seconds, by the slowest rank, and the loss."""
        dist.barrier()
        began = time.perf_counter()
        loss = self.model(data).square().mean()
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        took = torch.tensor([time.perf_counter() - began], dtype=torch.float64)
        dist.all_reduce(took, dist.ReduceOp.MAX)
        return took.item(), loss.item()


def rank_main(rank: int, ranks: int, port: int, way: str, rounds: int) -> list[dict[str, float]]:
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    trainers = {}
    for name in NAMES:
        group = dist.new_group(list(range(ranks)), backend=name)
        assert isinstance(group, dist.ProcessGroup)
        trainers[name] = Trainer(way, group)
    torch.manual_seed(1 if way == "tensor" else 1 + rank)
    samples = []
    for number in range(rounds):
        data = torch.randn(BATCH[way], TOKENS, WIDTH)
        order = list(trainers) if number % 2 == 0 else list(reversed(trainers))
        all_of_them = {name: trainers[name].step(data) for name in order}
        losses = [all_of_them[name][1] for name in ("gloo", "ffreduce")]
        assert math.isclose(*losses, rel_tol=1e-4), f"{way}: losses {losses}"
        samples.append({name: seconds for name, (seconds, _) in all_of_them.items()})
    dist.barrier()
    dist.destroy_process_group()
    return samples


def ratio(samples: list[dict[str, float]], name: str) -> dict[str, float]:
    """A backend's step time relative to Gloo: the geometric mean and its 95 % interval."""
    logs = [math.log(one[name] / one["gloo"]) for one in samples]
    middle, error = statistics.mean(logs), statistics.stdev(logs) / math.sqrt(len(logs))
    return {key: math.exp(middle + side * 2 * error) for key, side in (("low", -1), ("mean", 0), ("high", 1))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ways", nargs="+", choices=["ddp", "fsdp", "tensor"], default=["ddp", "fsdp", "tensor"])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    rows, figures = [], {}
    for way in args.ways:
        samples = on_ranks(args.ranks, rank_main, way, args.rounds)
        one = {name: spread([sample[name] * 1e3 for sample in samples]) for name in NAMES}
        ratios = {name: ratio(samples, name) for name in NAMES[1:]}
        figures[way] = {"ms": one, "to gloo": ratios}
        ours, least = ("{mean:.3f} [{low:.3f}-{high:.3f}]".format(**ratios[name]) for name in NAMES[1:])
        rows.append([way, text(one["gloo"], 1), text(one["ffreduce"], 1), ours, least])
    table(
        f"a transformer's step, {args.ranks} ranks with one thread each, {args.rounds} interleaved rounds",
        ["parallelism", "gloo ms", "ffreduce ms", "time / gloo's, mean and 95 %", "without communication / gloo's"],
        rows,
    )
    write(args.json, {"bench": "steps", "figures": figures})


if __name__ == "__main__":
    main()
