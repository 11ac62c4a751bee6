"""What the checks of the acceptance test get, return and share."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

__all__ = ["CheckFailed", "Measurement", "Settings", "require", "timed"]


class CheckFailed(Exception):
    """A result was wrong."""


@dataclass(frozen=True)
class Settings:
    max_bytes: int
    """The size of the largest message, and of the model."""
    directory: str
    """For checkpoints."""


@dataclass
class Measurement:
    """What a check returns on one rank."""

    seconds: dict[str, float] = field(default_factory=dict)
    """The time of one operation or step, by case."""
    checksum: int | None = None
    """Of results that must be bitwise identical with NCCL's."""
    losses: list[float] = field(default_factory=list)
    peak_bytes: int | None = None
    transport: str | None = None
    """The transports between ffreduce's ranks, if the times depend on them."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise CheckFailed(message)


def timed(operation: Callable[[], object], repeats: int) -> float:
    dist.barrier()
    torch.cuda.synchronize()
    started = time.perf_counter()
    for _ in range(repeats):
        operation()
    torch.cuda.synchronize()
    return (time.perf_counter() - started) / repeats
