"""ffreduce against gloo through torch.distributed, both in the same processes, interleaved.

    reduce.py [--part memory moves types tcp ddp] [--ranks 2 4 8] [--rounds 7] [--json FILE]

memory  all-reduce of ranks that share memory: sizes, types, CPU time
moves   all-gather, reduce-scatter, all-to-all and broadcast; four ranks that share memory
types   ffreduce's all-reduce of bf16 beside that of f32 with as many bytes, for four ranks that share memory and two that do not
tcp     all-reduce with shared memory off, over loopback; two ranks
ddp     a training step, two ranks with one thread each, at three shares of communication

A sample is a series of all-reduces that takes about 30 ms, timed by the slowest rank. CPU is user
and system time of all ranks per GB of message. The floor is a plain copy of as many bytes, on all ranks at once: an
all-reduce reads its input and writes its result, too, whoever has allocated them. The training step's batch is chosen so that gloo's communication
takes the wanted share of it, with gloo alone and before anything is compared.
"""

import argparse
import math
import os
import resource
import statistics
import time
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from common import on_ranks, silence, spread, table, text, write

import firefly

MIB = 1 << 20
SIZES = {
    "memory": {
        torch.float32: [4 << 10, 64 << 10, MIB, 16 * MIB, 64 * MIB, 256 * MIB],
        torch.bfloat16: [MIB, 16 * MIB, 64 * MIB],
        torch.float16: [MIB, 16 * MIB, 64 * MIB],
    },
    "tcp": {torch.float32: [4 << 10, 64 << 10, MIB, 16 * MIB, 64 * MIB]},
    "large": {torch.float32: [16 * MIB, 64 * MIB]},  # for data_path.py
}
# By name: the whole of the message, and this rank's part of it, to the operation.
MOVES = {
    "all-gather": lambda whole, part, group: partial(dist.all_gather_into_tensor, whole, part, group=group),
    "reduce-scatter": lambda whole, part, group: partial(dist.reduce_scatter_tensor, part, whole, group=group),
    "all-to-all": lambda whole, _, group: partial(dist.all_to_all_single, torch.empty_like(whole), whole, group=group),
    "broadcast": lambda whole, _, group: partial(dist.broadcast, whole, 0, group=group),
}
MOVED = [MIB, 16 * MIB]
SAMPLE_SECONDS = 0.03
TYPED = [MIB, 8 * MIB, 64 * MIB]
PARTS = ["memory", "moves", "types", "tcp", "ddp"]
# Of communication in a training step, and pairs of steps for each round: short ones vary more and cost less.
SHARES = {0.15: 4, 0.30: 6, 0.50: 16}


def cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def agreed(value: float, op) -> float:
    tensor = torch.tensor([value], dtype=torch.float64)
    dist.all_reduce(tensor, op)
    return tensor.item()


def turns(names, number: int):
    """ABBA, so that a drift of the machine meets both."""
    return list(names) if number % 2 == 0 else list(reversed(list(names)))


# ---- on the ranks ------------------------------------------------------------------------------------


def timed(tensor, operation, count: int) -> tuple[float, float]:
    """Seconds of one, by the slowest rank, and CPU seconds of all ranks per GB."""
    dist.barrier()
    began, busy = time.perf_counter(), cpu()
    for _ in range(count):
        operation(tensor)
    elapsed, used = time.perf_counter() - began, cpu() - busy
    return agreed(elapsed, dist.ReduceOp.MAX) / count, agreed(used, dist.ReduceOp.SUM) / count / tensor.nbytes * 1e9


def collectives(part: str, groups, rounds: int) -> dict:
    samples = {}
    rank, ranks = dist.get_rank(), dist.get_world_size()
    for dtype, sizes in SIZES[part].items():
        for size in sizes:
            tensor = torch.empty(size // dtype.itemsize, dtype=dtype)
            operations = {name: partial(dist.all_reduce, group=group) for name, group in groups.items()}
            counts = {}
            for name, operation in operations.items():
                tensor.fill_(rank + 1)
                operation(tensor)
                got, want = tensor[[0, -1]].tolist(), ranks * (ranks + 1) / 2
                assert got == [want] * 2, f"{name} at {size}: got {got}, want {want}"
                tensor.zero_()  # stays so, however often it is added up
            operations["copy"] = torch.zeros_like(tensor).copy_
            for name, operation in operations.items():
                seconds, _ = timed(tensor, operation, 3 if size <= MIB else 1)
                counts[name] = max(1, min(2000, round(SAMPLE_SECONDS / seconds)))
            for number in range(rounds):
                for name in turns(operations, number):
                    sample = timed(tensor, operations[name], counts[name])
                    samples.setdefault((str(dtype).split(".")[1], size, name), []).append(sample)
    return samples


def with_memory(operation):
    """For `timed`, which gives the message, of an operation that has its memory already."""
    return lambda _: operation()


def moves(groups, rounds: int) -> dict:
    samples, ranks = {}, dist.get_world_size()
    for kind, make in MOVES.items():
        for size in MOVED:
            whole = torch.zeros(size // 4)
            part = torch.zeros(size // 4 // ranks)
            operations = {name: with_memory(make(whole, part, group)) for name, group in groups.items()}
            operations["copy"] = torch.zeros_like(whole).copy_
            counts = {}
            for name, operation in operations.items():
                seconds = min(timed(whole, operation, 1)[0] for _ in range(2))
                counts[name] = max(1, min(2000, round(SAMPLE_SECONDS / seconds)))
            for number in range(rounds):
                for name in turns(operations, number):
                    sample = timed(whole, operations[name], counts[name])
                    samples.setdefault((kind, size, name), []).append(sample)
    return samples


def types(groups, rounds: int) -> dict:
    samples = {}
    for size in TYPED:
        tensors = [torch.zeros(size // dtype.itemsize, dtype=dtype) for dtype in (torch.float32, torch.bfloat16)]
        run = partial(dist.all_reduce, group=groups["ffreduce"])
        count = max(1, round(SAMPLE_SECONDS / min(timed(tensors[0], run, 1)[0] for _ in range(3))))
        for number in range(rounds):
            for tensor in turns(tensors, number):
                seconds, _ = timed(tensor, run, count)
                samples.setdefault((size, str(tensor.dtype).split(".")[1]), []).append(seconds)
    return samples


class Trainer:
    """A model of equal layers; its gradients are 16 MiB, in buckets as DDP makes them."""

    WIDTH, LAYERS = 1024, 4

    def __init__(self, group, communicates=True):
        torch.manual_seed(0)
        model = torch.nn.Sequential(*[torch.nn.Linear(self.WIDTH, self.WIDTH) for _ in range(self.LAYERS)])
        self.model = torch.nn.parallel.DistributedDataParallel(model, process_group=group)
        if not communicates:  # what DDP itself costs is no communication
            silence(self.model)
        for _ in range(3):  # DDP makes its buckets anew in the first steps
            self.step(torch.randn(8, self.WIDTH))

    def step(self, data) -> float:
        """Seconds of forward and backward, by the slowest rank."""
        self.model.zero_grad()
        dist.barrier()
        began = time.perf_counter()
        self.model(data).square().mean().backward()
        return agreed(time.perf_counter() - began, dist.ReduceOp.MAX)


def steps(groups, rounds: int) -> dict:
    alone, trainers = Trainer(groups["gloo"], communicates=False), {name: Trainer(group) for name, group in groups.items()}

    def medians(batch: int) -> tuple[float, float]:
        """Seconds of a step without communication, and with gloo's."""
        data = torch.randn(batch, Trainer.WIDTH)
        pairs = [(alone.step(data), trainers["gloo"].step(data)) for _ in range(11)]
        return statistics.median(a for a, _ in pairs), statistics.median(g for _, g in pairs)

    small, large = medians(64)[0], medians(512)[0]
    each = (large - small) / (512 - 64)  # seconds of computing per row of the batch
    samples, batch = {}, 128
    for share, pairs in SHARES.items():
        for _ in range(3):
            computing, step = medians(batch)
            wanted = (step - computing) * (1 - share) / share
            # The same on all ranks, and never far from where it was measured.
            batch = round(agreed(min(max(batch + (wanted - computing) / each, batch / 4), batch * 4), dist.ReduceOp.MAX))
            batch = max(batch, 1)
        data = torch.randn(batch, Trainer.WIDTH)
        for number in range(pairs * rounds):
            for name in turns(["alone", *trainers], number):
                seconds = (alone if name == "alone" else trainers[name]).step(data)
                samples.setdefault((share, batch), {}).setdefault(name, []).append(seconds)
    return samples


def rank_main(rank: int, ranks: int, port: int, part: str, rounds: int):
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if part.endswith("tcp"):  # ranks with different node ids share no memory
        os.environ["FIREFLY_NODE_ID"] = f"bench-{rank}"
        os.environ["FIREFLY_BIND_ADDR"] = "127.0.0.1"
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    groups = {"gloo": dist.group.WORLD, "ffreduce": dist.new_group(list(range(ranks)), backend="ffreduce")}
    measures = {"ddp": steps, "moves": moves, "types": types, "types tcp": types}
    samples = measures.get(part, partial(collectives, part))(groups, rounds)
    stats = firefly.stats(groups["ffreduce"])
    wanted = "tcp" if part.endswith("tcp") else "shm"
    assert stats["transport"] == wanted, f"{part} went through {stats['transport']}"
    dist.barrier()
    dist.destroy_process_group()
    return samples, stats


# ---- the run as a whole --------------------------------------------------------------------------------


def label(size: int) -> str:
    return f"{size >> 20} MiB" if size >= MIB else f"{size >> 10} KiB"


def show_collectives(part: str, ranks: int, rounds: int) -> dict:
    samples, stats = on_ranks(ranks, rank_main, part, rounds)
    rows, figures = [], {}
    for dtype, size, name in samples:
        if name != "gloo":
            continue
        gloo, ours = samples[dtype, size, "gloo"], samples[dtype, size, "ffreduce"]
        one = {
            "gloo_us": spread([g[0] * 1e6 for g in gloo]),
            "us": spread([f[0] * 1e6 for f in ours]),
            "gbps": spread([size / f[0] / 1e9 for f in ours]),
            "times_faster": spread([g[0] / f[0] for f, g in zip(ours, gloo)]),
            "cpu_ratio": spread([f[1] / g[1] if g[1] else math.nan for f, g in zip(ours, gloo)]),
            "over_copy": spread([f[0] / c[0] for f, c in zip(ours, samples[dtype, size, "copy"])]),
        }
        figures[f"{dtype} {label(size)}"] = one
        rows.append([dtype, label(size), text(one["gloo_us"], 0), text(one["us"], 0), f"{one['gbps']['median']:.2f}"])
        rows[-1] += [text(one["times_faster"], 1), text(one["cpu_ratio"])]
        rows[-1] += [text(one["over_copy"], 1) if size >= 16 * MIB else ""]
    table(
        f"{'collectives that move blocks' if part == 'moves' else 'all-reduce'}, {ranks} ranks on {os.cpu_count()} cores, "
        f"{'loopback TCP' if part == 'tcp' else 'shared memory'}, "
        f"{rounds} interleaved rounds",
        ["type", "size", "gloo us", "ffreduce us", "GB/s", "times faster", "CPU per GB / gloo's", "time / a copy's"],
        rows,
    )
    print(
        f"  counters of rank 0: {stats['shm_bytes_sent'] / 1e6:.0f} MB sent through shared memory, "
        f"{stats['tcp_bytes_sent'] / 1e6:.0f} MB through the network, {stats['reduced_bytes'] / 1e6:.0f} MB reduced"
    )
    return figures


def show_types(rounds: int) -> dict:
    rows, figures = [], {}
    for part, ranks in [("types", 4), ("types tcp", 2)]:
        samples, stats = on_ranks(ranks, rank_main, part, rounds)
        for size in TYPED:
            f32, bf16 = samples[size, "float32"], samples[size, "bfloat16"]
            one = {"f32_us": spread([f * 1e6 for f in f32]), "bf16_us": spread([b * 1e6 for b in bf16])}
            one["ratio"] = spread([b / f for b, f in zip(bf16, f32)])
            figures[f"{stats['transport']} {label(size)}"] = one
            rows.append([stats["transport"], ranks, label(size), text(one["f32_us"], 0), text(one["bf16_us"], 0)])
            rows[-1].append(text(one["ratio"]))
    table(
        f"all-reduce of bf16 and of f32 with as many bytes, {rounds} interleaved rounds",
        ["through", "ranks", "size", "f32 us", "bf16 us", "bf16 / f32"],
        rows,
    )
    return figures


def show_steps(rounds: int) -> dict:
    samples, _ = on_ranks(2, rank_main, "ddp", rounds)
    rows, figures = [], {}
    for (share, batch), seconds in samples.items():
        alone, gloo, ours = seconds["alone"], seconds["gloo"], seconds["ffreduce"]
        logs = [math.log(f / g) for f, g in zip(ours, gloo)]
        middle, error = statistics.mean(logs), statistics.stdev(logs) / math.sqrt(len(logs))
        interval = [math.exp(middle + side * 2 * error) for side in (-1, 0, 1)]
        one = {
            "batch": batch,
            "gloo_share": spread([1 - a / g for a, g in zip(alone, gloo)]),
            "gloo_ms": spread([g * 1e3 for g in gloo]),
            "ms": spread([f * 1e3 for f in ours]),
            "time_ratio": {"low": interval[0], "mean": interval[1], "high": interval[2], "pairs": len(logs)},
        }
        figures[f"ddp {share:.0%}"] = one
        ratio = f"{interval[1]:.3f} [{interval[0]:.3f}-{interval[2]:.3f}]"
        rows.append([f"{share:.0%}", len(logs), batch, text(one["gloo_share"]), text(one["gloo_ms"], 1), text(one["ms"], 1), ratio])
    table(
        "a DDP step, two ranks with one thread each, interleaved pairs",
        ["wanted share", "pairs", "batch", "gloo's share", "gloo ms", "ffreduce ms", "time / gloo's, mean and 95 %"],
        rows,
    )
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8], help="for the part `memory`")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    figures = {}
    if "memory" in args.part:
        for ranks in args.ranks:
            figures[f"memory {ranks} ranks"] = show_collectives("memory", ranks, args.rounds)
    if "moves" in args.part:
        figures["moves 4 ranks"] = show_collectives("moves", 4, args.rounds)
    if "types" in args.part:
        figures["types"] = show_types(args.rounds)
    if "tcp" in args.part:
        figures["tcp 2 ranks"] = show_collectives("tcp", 2, args.rounds)
    if "ddp" in args.part:
        figures["ddp"] = show_steps(args.rounds)
    write(args.json, {"bench": "reduce", "figures": figures})


if __name__ == "__main__":
    main()
