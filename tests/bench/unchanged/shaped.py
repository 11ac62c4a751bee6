"""A trainer of two ranks, in which rank 1 does other work between its steps: shaped.py SHAPE SECONDS

The first time, that work is stuck until the file `released` exists. The second time, it is healthy for SECONDS.
A third rank does not train, and works on request.
"""

import asyncio
import multiprocessing
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any


def await_file(name: str) -> None:
    while not os.path.exists(name):
        time.sleep(0.5)


def ticks() -> Iterator[None]:
    end = time.monotonic() + float(sys.argv[2]) * os.path.exists("released")
    await_file("released")
    while time.monotonic() < end:
        yield
        time.sleep(0.5)


def compute(*_: Any) -> None:
    """It takes a tenth of a core, so that many jobs fit on one machine."""
    for _tick in ticks():
        end = time.thread_time() + 0.05
        while time.thread_time() < end:
            pass


def each_tick(action: Callable[[], Any]) -> None:
    for _ in ticks():
        action()


def download(size: int, receive: Callable[[socket.socket], Any] = lambda peer: peer.makefile("rb").read()) -> None:
    def serve() -> None:
        with server.accept()[0] as connection:
            each_tick(lambda: connection.sendall(bytes(size)))

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve).start()
        receive(socket.create_connection(server.getsockname()))


async def receive_async(peer: socket.socket) -> None:
    reader, writer = await asyncio.open_connection(sock=peer)
    await reader.read()
    writer.close()


def through_queue(worker: Any, results: Any) -> None:
    def produce() -> None:
        compute()
        results.put(1)

    worker(target=produce).start()
    results.get()


def through_pool(pool: Any) -> None:
    with pool:
        list(pool.map(compute, [1]))


def through_rank() -> None:
    Path("request").touch()
    await_file("reply")
    os.unlink("reply")


class Slow:
    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> int:
        compute()
        return index

    def __reduce__(self) -> Any:
        each_tick(int)
        return int, ()


def judge() -> None:
    model.eval()
    each_tick(int)
    model.train()


def train(module: Any, steps: int) -> None:
    optimizer = torch.optim.SGD(module.parameters())
    for _ in range(steps):
        module(torch.ones(4)).sum().backward()
        optimizer.step()
        time.sleep(0.1)


def load(data: Any, workers: int) -> None:
    list(torch.utils.data.DataLoader(data, num_workers=workers))


SHAPES: dict[str, Callable[[], Any]] = {
    "own-computation": compute,
    "progress-output": lambda: each_tick(lambda: print("working", flush=True)),
    "file-export": lambda: each_tick(lambda: Path("export").write_bytes(bytes(200_000))),
    "download": lambda: download(100_000),
    "slow-download": lambda: download(5_000),
    "asyncio-download": lambda: download(5_000, lambda peer: asyncio.run(receive_async(peer))),
    "subprocess": lambda: subprocess.run([sys.executable, __file__, "child", sys.argv[2]], check=True),
    "process-pool": lambda: through_pool(multiprocessing.Pool(1)),
    "process-executor": lambda: through_pool(ProcessPoolExecutor(1)),
    "thread-executor": lambda: through_pool(ThreadPoolExecutor(1)),
    "actor-process": lambda: through_queue(multiprocessing.Process, multiprocessing.Queue()),
    "actor-thread": lambda: through_queue(threading.Thread, queue.Queue()),
    "rollout-rank": through_rank,
    "printing-rank": through_rank,
    "slow-sample": lambda: load(Slow(), 0),
    "slow-worker": lambda: load(Slow(), 1),
    "inference-batches": lambda: each_tick(lambda: load([1], 0)),
    "sweep-in-process": lambda: each_tick(lambda: train(torch.nn.Linear(4, 4), 1)),
    "remote-judge": judge,
    "slow-checkpoint": lambda: torch.save(Slow(), "checkpoint"),
}

if __name__ == "__main__":
    shape, rank = sys.argv[1], int(os.environ["RANK"])
    if shape == "child":
        compute()
    elif rank == 2:
        for _ in range(2 * shape.endswith("-rank")):
            await_file("request")
            SHAPES["own-computation" if shape == "rollout-rank" else "progress-output"]()
            os.rename("request", "reply")
    else:
        import torch

        torch.distributed.init_process_group("gloo", world_size=2, rank=rank)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
        for _ in range(2):
            train(model, 60)
            if rank == 1:
                Path("paused").touch()
                SHAPES[shape]()
            torch.distributed.barrier()
        torch.distributed.destroy_process_group()
