"""The trainer of `survive.py`: a small model whose computation is simulated by a sleep.

    survivor.py firefly|dcp|torchft DIR STEPS SECONDS

In DIR it writes `step`, `pid.RANK`, a line in `starts` for each start, and at the end `digest`. Under torchft also `batches`:
how many the model was trained on, since a failed rank's half is skipped.
"""

import hashlib
import os
import sys
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import Dataset, TensorDataset

BATCH, EVERY = 16, 100


def write_atomically(directory: Path, name: str, text: object) -> None:
    """Writes a file atomically."""
    new = directory / f"{name}.{os.getpid()}"
    new.write_text(str(text))
    new.replace(directory / name)


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.LayerNorm(256), nn.Linear(256, 8))


def samples(steps: int) -> Dataset:
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(steps * BATCH, 32, generator=generator)
    return TensorDataset(inputs, torch.randint(0, 8, (len(inputs),), generator=generator))


def with_firefly(directory: Path, steps: int, seconds: float) -> Iterator[int]:
    """Trains, and yields each completed step."""
    from firefly import scale

    run = scale.start(f"reproducible microbatch={BATCH // 2}")
    run.shard(model(), lambda params: torch.optim.AdamW(params, lr=1e-3), nn.functional.cross_entropy)
    for batch in run.batches(samples(steps), BATCH, checkpoints=directory / "checkpoints", every=EVERY):
        time.sleep(seconds)
        run.step(batch)
        yield run.steps + 1
    digest = run.digest()
    if dist.get_rank() == 0:
        write_atomically(directory, "digest", digest)


def with_dcp(directory: Path, steps: int, seconds: float) -> Iterator[int]:
    """The same with DDP and torch.distributed.checkpoint."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.nn.parallel import DistributedDataParallel

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net = DistributedDataParallel(model())
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
    saved = [int(path.parent.name) for path in (directory / "checkpoints").glob("*/.metadata")]
    first = max(saved, default=0)
    if first:
        weights, moments = get_state_dict(net, optimizer)
        content: dict[str, Any] = {"model": weights, "optimizer": moments}
        dcp.load(content, checkpoint_id=directory / "checkpoints" / str(first))
        set_state_dict(net, optimizer, model_state_dict=content["model"], optim_state_dict=content["optimizer"])
    data, rank, size = samples(steps), dist.get_rank(), dist.get_world_size()
    pending_save: Any = None
    # The thread that saves must not mix its messages with the trainer's.
    for_saves: Any = dist.new_group(backend="gloo")
    for step in range(first, steps):
        inputs, targets = data[step * BATCH + rank : (step + 1) * BATCH : size]
        time.sleep(seconds)
        nn.functional.cross_entropy(net(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) % EVERY == 0:
            if pending_save is not None:
                pending_save.result()
            weights, moments = get_state_dict(net, optimizer)
            content = {"model": weights, "optimizer": moments}
            path = directory / "checkpoints" / str(step + 1)
            pending_save = dcp.async_save(content, checkpoint_id=path, process_group=for_saves)
        yield step + 1
    if pending_save is not None:
        pending_save.result()
    if rank == 0:
        write_atomically(directory, "digest", digest_of(net))


def digest_of(net: nn.Module) -> str:
    return hashlib.sha256(b"".join(each.numpy().tobytes() for each in net.state_dict().values())).hexdigest()


def with_torchft(directory: Path, steps: int, seconds: float) -> Iterator[int]:
    """Follows torchft's README: the surviving rank continues, and a restarted rank copies its state."""
    from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo  # type: ignore[import-not-found]

    torch.manual_seed(0)
    module = model()
    adam = torch.optim.AdamW(module.parameters(), lr=1e-3)

    def load(state: dict[str, Any]) -> None:
        module.load_state_dict(state["model"])
        adam.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=5)),
        load_state_dict=load,
        state_dict=lambda: {"model": module.state_dict(), "optimizer": adam.state_dict()},
        min_replica_size=1,
        replica_id=f"replica-{rank_of(os.environ)}",
    )
    net, optimizer = DistributedDataParallel(manager, module), Optimizer(manager, adam)
    data = samples(steps)
    while (step := manager.current_step()) < steps:
        optimizer.zero_grad()
        inputs, targets = data[step * BATCH + rank_of(os.environ) : (step + 1) * BATCH : 2]
        time.sleep(seconds)
        nn.functional.cross_entropy(net(inputs), targets).backward()
        optimizer.step()
        yield manager.current_step()
    write_atomically(directory, "digest", digest_of(module))
    write_atomically(directory, "batches", manager.batches_committed() / 2)


def rank_of(environment: Mapping[str, str]) -> int:
    """Under torchft each rank has a torchrun of its own, which calls it 0."""
    return int(environment.get("REPLICA", environment["RANK"]))


def main() -> None:
    launcher, directory, steps, seconds = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
    rank = rank_of(os.environ)
    torch.set_num_threads(1)
    write_atomically(directory, f"pid.{rank}", os.getpid())
    train = {"firefly": with_firefly, "dcp": with_dcp, "torchft": with_torchft}[launcher]
    # All ranks start together, but torchft's each on its own.
    alone = launcher == "torchft"
    started = rank != 0 and not (alone and int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
    for step in train(directory, steps, seconds):
        if rank == 0 or alone:
            write_atomically(directory, "step", step)
        if not started:
            with open(directory / "starts", "a") as file:
                file.write(f"{step} {time.time()}\n")
            started = True
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
