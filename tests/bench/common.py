"""What the benches share: medians, tables, the state of the machine beside the figures, and ranks."""

import json
import multiprocessing
import os
import platform
import statistics
import sys
import time
from collections.abc import Callable
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

PAUSE_SECONDS = 2
"""Longer than the kernel caches a mount's names and attributes."""

COLLECTIVE_BYTES = [16, 4 << 10, 50_004, 64 << 10, 1 << 20, 3_000_004, 16 << 20, 256 << 20, 1 << 30]
"""Some are odd on purpose."""


def collective_bytes(ranks: int) -> list[int]:
    """Where ranks outnumber cores, small sizes would only measure the kernel's scheduler."""
    return [size for size in COLLECTIVE_BYTES if size >= 1 << 20 or ranks <= (os.cpu_count() or 1)]


def spread(samples: list[float]) -> dict:
    """Median and extremes of some repeats."""
    return {"median": statistics.median(samples), "min": min(samples), "max": max(samples), "repeats": len(samples)}


def text(s: dict, digits: int = 2) -> str:
    return f"{s['median']:.{digits}f} [{s['min']:.{digits}f}-{s['max']:.{digits}f}]"


def table(title: str, head: list[str], rows: list[list]) -> None:
    cells = [head] + [[str(cell) for cell in row] for row in rows]
    widths = [max(len(row[i]) for row in cells) for i in range(len(head))]
    print(f"\n{title}")
    for number, row in enumerate(cells):
        print("  " + "  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip())
        if number == 0:
            print("  " + "  ".join("-" * width for width in widths))
    sys.stdout.flush()


def drop_caches() -> bool:
    os.sync()
    try:
        Path("/proc/sys/vm/drop_caches").write_text("3")
        return True
    except OSError:
        return False


def machine() -> dict:
    model = next(
        (line.split(":")[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line),
        platform.machine(),
    )
    return {"cores": os.cpu_count(), "cpu": model, "kernel": platform.release(), "load": os.getloadavg()[0]}


def write(path: Path | None, result: dict) -> None:
    """The result as a JSON file, with the machine it is from."""
    if path is None:
        return
    result = {"time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "machine": machine(), **result}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result, indent=1) + "\n")
    print(f"  -> {path}")


def _rank(main: Callable[..., Any], forked: Event, rank: int, ranks: int, port: int, out: Any, given: tuple) -> None:
    forked.wait()
    result = main(rank, ranks, port, *given)
    if rank == 0:
        out.send(result)


def on_ranks(ranks: int, main: Callable[..., Any], *given: Any) -> Any:
    """What `main(rank, ranks, port of the store, *given)` returns on rank 0 of so many forked processes."""
    import torch.distributed as dist  # not every bench has torch

    context = multiprocessing.get_context("fork")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    receive, send = context.Pipe(duplex=False)
    # Nobody speaks to the store before all are forked: its thread takes locks, and a child would get them locked.
    forked = context.Event()
    processes = [
        context.Process(target=_rank, args=(main, forked, rank, ranks, store.port, send, given), daemon=True)
        for rank in range(ranks)
    ]
    for process in processes:
        process.start()
    forked.set()
    send.close()
    try:
        result = receive.recv()
    except EOFError:
        raise SystemExit(f"{main.__module__} benchmark: a rank failed; see the error above") from None
    for process in processes:
        process.join()
    return result


def silence(model: Any) -> None:
    """Has a model in DDP communicate nothing."""
    import torch
    import torch.distributed as dist

    def unreduced(_: object, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    model.register_comm_hook(None, unreduced)
