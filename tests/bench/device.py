"""All-reduce of device tensors: its throughput relative to host copies, and its effect on a matrix product.

    device.py [--ranks 2] [--mib 256] [--rounds 7] [--json FILE]

All ranks share the first device. The denominator is a plain copy of as many bytes from the device to pinned memory and
back, both ways at once, on all ranks at once. The matrix product runs alone and while all-reduces are in flight.
"""

import argparse
import multiprocessing
import os
import time
from datetime import timedelta
from pathlib import Path

# Asks a library beside the driver: a process that has spoken to the driver cannot fork ranks that use it.
os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from common import spread, table, text, write  # noqa: E402

PRODUCTS = 40


def slowest(seconds: float) -> float:
    tensor = torch.tensor([seconds], dtype=torch.float64)
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return tensor.item()


def timed(operation) -> float:
    """Seconds until the device has done it, by the slowest rank."""
    torch.accelerator.synchronize()
    dist.barrier()
    began = time.perf_counter()
    operation()
    torch.accelerator.synchronize()
    return slowest(time.perf_counter() - began)


def rank_main(rank: int, ranks: int, port: int, mib: int, rounds: int, forked, out) -> None:
    forked.wait()
    device = torch.device(torch.accelerator.current_accelerator().type, 0)
    torch.accelerator.set_device_index(0)
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    names = f"cpu:ffreduce,{device.type}:ffreduce"
    dist.init_process_group(names, store=store, rank=rank, world_size=ranks, timeout=timedelta(seconds=120))
    tensor = torch.zeros(mib << 18, device=device)
    other = torch.zeros_like(tensor)
    down, up = (torch.empty(mib << 18, pin_memory=True) for _ in range(2))
    streams = [torch.Stream(device) for _ in range(2)]
    square = torch.randn(2048, 2048, device=device)

    def copies():
        with streams[0]:
            down.copy_(tensor, non_blocking=True)
        with streams[1]:
            other.copy_(up, non_blocking=True)

    def multiply():
        for _ in range(PRODUCTS):
            square @ square

    def both():
        work = dist.all_reduce(tensor, async_op=True)
        began = time.perf_counter()
        multiply()
        torch.accelerator.current_stream().synchronize()
        products.append(slowest(time.perf_counter() - began))
        work.wait()

    operations = {"copies": copies, "all-reduce": lambda: dist.all_reduce(tensor), "products": multiply}
    samples, products = {}, []
    for number in range(rounds + 1):
        for name, operation in operations.items():
            seconds = timed(operation)
            if number:  # the first round warms up
                samples.setdefault(name, []).append(seconds)
        timed(both)
    samples["products during an all-reduce"] = products[1:]
    if rank == 0:
        out.send(samples)
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--mib", type=int, default=256, help="size of each rank's float32 tensor")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if not torch.accelerator.is_available():
        print("\nno accelerator on this machine: device tensors were not measured")
        return
    context = multiprocessing.get_context("fork")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    receive, send = context.Pipe(duplex=False)
    forked = context.Event()  # as in reduce.py
    rest = (args.ranks, store.port, args.mib, args.rounds, forked, send)
    ranks = [context.Process(target=rank_main, args=(rank, *rest), daemon=True) for rank in range(args.ranks)]
    [rank.start() for rank in ranks]
    forked.set()
    send.close()
    try:
        samples = receive.recv()
    except EOFError:
        raise SystemExit("device benchmark: a rank failed; see the error above") from None
    [rank.join() for rank in ranks]
    reached = spread([c / r for c, r in zip(samples["copies"], samples["all-reduce"])])
    slower = spread([d / a for a, d in zip(samples["products"], samples["products during an all-reduce"])])
    table(
        f"all-reduce of {args.mib} MiB, {args.ranks} ranks on one {torch.accelerator.current_accelerator().type} device, "
        f"{args.rounds} rounds",
        ["what", "ms"],
        [[name, text(spread([s * 1e3 for s in seconds]))] for name, seconds in samples.items()],
    )
    print(f"  the all-reduce reaches {text(reached)} of the copy throughput; products take {text(slower)} times as long")
    write(args.json, {"bench": "device", "of_copies": reached, "products_time_ratio": slower})


if __name__ == "__main__":
    main()
