"""The checks of the acceptance test. Each runs on every rank, in a new process with a new default group."""

import functools
import math
import os
import signal
import time
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from ..backend import stats
from ..checkpoint import Checkpoints
from .measurement import CheckFailed, Measurement, Settings, require, timed
from .routes import routes

__all__ = ["CHECKS", "FFREDUCE_ONLY", "LOSS_TOLERANCE", "killed_rank"]

LOSS_TOLERANCE = 1e-3
"""Relative. Summation order differs between backends and from a single process."""
_LAYERS, _BATCH, _STEPS = 8, 32, 6
_REPEATS = 10
_GROUPS = 20
"""More than torch has pairs of streams."""


# ---- collectives ----


def _input(rank: int, elements: int) -> torch.Tensor:
    """Small integers, whose sums are exact in any order."""
    return torch.arange(rank, elements + rank, device="cuda").remainder_(251).add_(rank).float()


def _prepare(name: str, elements: int) -> tuple[Callable[[], object], torch.Tensor, torch.Tensor | None]:
    """Returns the operation, its output, and the output's expected value after one call if this rank gets one."""
    rank, world = dist.get_rank(), dist.get_world_size()
    root, size = world - 1, elements // world
    given = _input(rank, elements)
    output, block = given.clone(), given[:size].clone()
    own = slice(rank * size, (rank + 1) * size)

    def total() -> torch.Tensor:
        return functools.reduce(torch.add, (_input(each, elements) for each in range(world)))

    def joined(part: slice) -> torch.Tensor:
        return torch.cat([_input(each, elements)[part].clone() for each in range(world)])

    def ring() -> None:
        send, receive = (
            dist.P2POp(dist.isend, given, (rank + 1) % world),
            dist.P2POp(dist.irecv, output, (rank - 1) % world),
        )
        for work in dist.batch_isend_irecv([send, receive]):
            work.wait()

    match name:
        case "all_reduce":
            return lambda: dist.all_reduce(output), output, total()
        case "reduce":
            return lambda: dist.reduce(output, root), output, total() if rank == root else None
        case "broadcast":
            return lambda: dist.broadcast(output, root), output, _input(root, elements)
        case "all_gather":
            return lambda: dist.all_gather_into_tensor(output, block), output, joined(slice(size))
        case "reduce_scatter":
            return lambda: dist.reduce_scatter_tensor(block, given), block, total()[own]
        case "all_to_all":
            return lambda: dist.all_to_all_single(output, given), output, joined(own)
        case "gather":
            parts = list(output.split(size)) if rank == root else None
            return lambda: dist.gather(block, parts, root), output, joined(slice(size)) if rank == root else None
        case "scatter":
            parts = list(given.split(size)) if rank == root else None
            return lambda: dist.scatter(block, parts, root), block, _input(root, elements)[own]
        case _:
            return ring, output, _input((rank - 1) % world, elements)


def _collective(name: str, settings: Settings) -> Measurement:
    result, checksum, world = Measurement(), 0, dist.get_world_size()
    for size in sorted({min(size, settings.max_bytes) for size in (1 << 10, 1 << 20, settings.max_bytes)}):
        operation, output, expected = _prepare(name, max(1, size // 4 // world) * world)
        operation()
        if expected is not None:
            wrong = int((output != expected).sum())
            require(not wrong, f"{wrong} of {output.numel()} elements are wrong in a message of {size} bytes")
            checksum = zlib.crc32(output.cpu().numpy().data, checksum)
        result.seconds[f"{size} bytes"] = timed(operation, _REPEATS)
    result.checksum = checksum
    return result


def barrier(settings: Settings) -> Measurement:
    return Measurement({"call": timed(dist.barrier, _REPEATS)})


def many_groups(settings: Settings) -> Measurement:
    groups: list[Any] = [dist.new_group() for _ in range(_GROUPS)]
    tensors = [torch.ones(1000, device="cuda") for _ in groups]
    works: list[Any] = [
        dist.all_reduce(tensor, group=group, async_op=True) for tensor, group in zip(tensors, groups, strict=True)
    ]
    for number, (tensor, work) in enumerate(zip(tensors, works, strict=True)):
        work.wait()
        require((tensor == dist.get_world_size()).all(), f"the sum in group {number} is wrong")
    return Measurement()


# ---- training ----


class _Trainer:
    """A multilayer perceptron of about `max_bytes`. Without `wrap`, one process trains on the data of all ranks."""

    def __init__(self, settings: Settings, wrap: Callable[[nn.Sequential], nn.Module] | None) -> None:
        torch.manual_seed(0)
        width, world = max(8, math.isqrt(settings.max_bytes // 4 // _LAYERS)), dist.get_world_size()
        layers = [nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width), nn.Tanh()) for _ in range(_LAYERS)]
        model, data = nn.Sequential(*layers).cuda(), torch.randn(2, world * _BATCH, width).cuda()
        self.model = wrap(model) if wrap else model
        self.inputs, self.targets = data.chunk(world, 1)[dist.get_rank()] if wrap else data
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.losses: list[torch.Tensor] = []

    def step(self) -> None:
        loss = nn.functional.mse_loss(self.model(self.inputs), self.targets)
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.losses.append(loss.detach())

    def weights(self) -> torch.Tensor:
        """A copy of this rank's parameters."""
        local = [each.to_local() if isinstance(each, DTensor) else each for each in self.model.parameters()]
        return torch.cat([each.detach().flatten() for each in local])


def _shard(model: nn.Sequential) -> nn.Module:
    for layer in model:
        fully_shard(layer)
    fully_shard(model)
    return model


def _training(wrap: Callable[[nn.Sequential], nn.Module], settings: Settings) -> Measurement:
    trainer = _Trainer(settings, wrap)
    for _ in range(2):  # the first steps load kernels and rebuild DDP's buckets
        trainer.step()
    torch.cuda.reset_peak_memory_stats()
    result = Measurement({"step": timed(trainer.step, _STEPS - 2)}, peak_bytes=torch.cuda.max_memory_allocated())
    losses = torch.stack(trainer.losses)
    dist.all_reduce(losses, dist.ReduceOp.AVG)
    result.losses = losses.tolist()
    reference = _Trainer(settings, None)
    for _ in range(_STEPS):
        reference.step()
    expected = torch.stack(reference.losses)
    require(
        torch.allclose(losses, expected, rtol=LOSS_TOLERANCE, atol=0),
        f"the losses are {result.losses}, but those of one process are {expected.tolist()}",
    )
    return result


def checkpoint(settings: Settings) -> Measurement:
    """Saves to disk and to memory while training continues, and loads both."""
    trainer, checkpoints = _Trainer(settings, _shard), Checkpoints(settings.directory)
    state = {"model": trainer.model, "optimizer": trainer.optimizer}
    result, weights = Measurement(), {}
    for step in range(1, _STEPS + 1):
        trainer.step()
        weights[step] = trainer.weights()
        torch.cuda.synchronize()
        started = time.perf_counter()
        if step <= 2:
            checkpoints.save(step, state)
        else:
            checkpoints.follow(step, state, still=step < _STEPS)
        if step in (2, _STEPS - 1):  # earlier calls allocate memory
            result.seconds["save call" if step == 2 else "follow call"] = time.perf_counter() - started
    trainer.step()
    loaded = checkpoints.load(state)
    require(loaded and loaded > 2, f"step {loaded} was loaded instead of an in-memory checkpoint")
    require(torch.equal(trainer.weights(), weights[loaded or 0]), "the in-memory checkpoint has wrong weights")
    checkpoints.load(state, step=2)
    require(torch.equal(trainer.weights(), weights[2]), "the checkpoint on disk has wrong weights")
    return result


def killed_rank(settings: Settings) -> Measurement:
    """Kills the last rank. The others must get an error that names it, and must refuse to save the result."""
    victim, tensor = dist.get_world_size() - 1, torch.ones(settings.max_bytes // 4, device="cuda")
    alone, _ = dist.new_subgroups(1)
    dist.all_reduce(tensor)
    torch.cuda.synchronize()
    started = time.perf_counter()
    try:
        dist.barrier()
        if dist.get_rank() == victim:
            os.kill(os.getpid(), signal.SIGKILL)
    except dist.DistBackendError:
        pass  # the victim left the barrier first
    try:
        dist.all_reduce(tensor)
    except dist.DistBackendError as error:
        require(f"rank {victim}" in str(error), f"the error does not name rank {victim}: {error}")
    else:
        raise CheckFailed(f"all_reduce succeeded although rank {victim} was killed")
    result = Measurement({"detection": time.perf_counter() - started})
    torch.cuda.synchronize()
    try:
        Checkpoints(f"{settings.directory}-invalid", group=alone).save(1, {"tensor": tensor})
    except ValueError as error:
        require("collective failed" in str(error), f"save failed for another reason: {error}")
        return result
    raise CheckFailed("the result of the failed all_reduce was saved")


def streams(settings: Settings) -> Measurement:
    """Repeats checks with stream-ordered collectives."""
    os.environ["FIREFLY_REDUCE_STREAMS"] = "1"
    result = Measurement()
    for name in ("all_reduce", "reduce", "broadcast", "all_gather", "reduce_scatter", "many_groups", "ddp", "fsdp2"):
        result.seconds |= {f"{name} {case}": seconds for case, seconds in CHECKS[name](settings).seconds.items()}
    require(stats()["stream_ordered"], "this GPU or driver has no stream-ordered collectives; see the log")
    return result


_COLLECTIVES = (
    *("all_reduce", "reduce", "broadcast", "all_gather", "reduce_scatter"),
    *("all_to_all", "gather", "scatter", "send_recv"),
)
CHECKS: dict[str, Callable[[Settings], Measurement]] = {
    **{name: functools.partial(_collective, name) for name in _COLLECTIVES},
    "barrier": barrier,
    "many_groups": many_groups,
    "ddp": functools.partial(_training, DistributedDataParallel),
    "fsdp2": functools.partial(_training, _shard),
    "checkpoint": checkpoint,
    "killed_rank": killed_rank,
    "streams": streams,
    "routes": routes,
}
FFREDUCE_ONLY = {"many_groups", "checkpoint", "killed_rank", "streams"}
"""Checks without an NCCL run. NCCL would notice a killed rank only at its timeout."""
