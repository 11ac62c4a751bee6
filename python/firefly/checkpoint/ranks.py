"""Communication between the ranks that save and load together."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from .._groups import device_of
from .layout import CheckpointError

__all__ = ["Ranks"]

_MAX_MESSAGE_BYTES = 64 << 20
"""Larger content is split, to bound the device memory that a transfer needs."""


class Ranks:
    """A group of ranks. Every rank must make the same calls in the same order."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        self._group = group
        self.rank, self.size = 0, 1
        if dist.is_available() and dist.is_initialized():
            self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
            if self.rank < 0:
                raise ValueError("cannot use checkpoints: this process is not a member of `group`")
        elif int(os.environ.get("WORLD_SIZE") or 1) > 1:
            raise RuntimeError(
                "cannot use checkpoints: WORLD_SIZE is above 1, but there is no process group; "
                "call torch.distributed.init_process_group before the first save or load"
            )

    def largest(self, numbers: torch.Tensor) -> torch.Tensor:
        """The elementwise maximum over all ranks."""
        if self.size == 1:
            return numbers
        there = numbers.to(device_of(self._group))
        dist.all_reduce(there, dist.ReduceOp.MAX, group=self._group)
        return there.cpu()

    def send(self, content: torch.Tensor, to: int) -> None:
        """Sends to a rank that calls `receive`."""
        for piece in content.split(_MAX_MESSAGE_BYTES):
            dist.send(piece.to(device_of(self._group)), group=self._group, group_dst=to)

    def receive(self, into: torch.Tensor, sender: int) -> None:
        for piece in into.split(_MAX_MESSAGE_BYTES):
            there = piece.to(device_of(self._group))
            dist.recv(there, group=self._group, group_src=sender)
            if there is not piece:
                piece.copy_(there)

    def agree(self, problem: BaseException | None, *numbers: int) -> list[int]:
        """Returns the maximum of each number. If any rank has a problem, every rank raises."""
        if self.size == 1:
            if problem is not None:
                raise problem
            return list(numbers)
        failed, *largest = self.largest(torch.tensor([problem is not None, *numbers], dtype=torch.int64)).tolist()
        if failed:
            self._fail(problem)
        return largest

    @contextmanager
    def together(self) -> Iterator[None]:
        """Runs a block without collectives. If it raises on any rank, every rank raises."""
        try:
            yield
        except Exception as problem:  # noqa: BLE001 - `agree` raises it
            self.agree(problem)
        else:
            self.agree(None)

    def _fail(self, problem: BaseException | None) -> NoReturn:
        texts = self.gather(None if problem is None else str(problem) or type(problem).__name__)
        if problem is not None:
            raise problem
        raise CheckpointError("; ".join(f"rank {rank}: {text}" for rank, text in enumerate(texts) if text is not None))

    def gather(self, value: Any) -> list[Any]:
        """The values of all ranks, on every rank."""
        if self.size == 1:
            return [value]
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._group)
        return values

    def broadcast(self, value: Any) -> Any:
        """The value of rank 0."""
        if self.size == 1:
            return value
        values = [value]
        dist.broadcast_object_list(values, group=self._group, group_src=0)
        return values[0]
