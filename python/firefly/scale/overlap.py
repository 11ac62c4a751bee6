"""The overlap of the experts' all-to-all with computation, as in DualPipe.

The forward pass of one microbatch and the backward pass of another take turns. Each runs until it has started an
all-to-all, and the other computes while the tokens travel. Only one runs at a time, so all ranks issue their
collectives in the same order, and the results do not depend on timing.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from queue import SimpleQueue
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.experimental import implicit_replication

from .world import restored_generators

__all__ = ["Overlap", "all_to_all_single"]

_active: "Overlap | None" = None


def all_to_all_single(tensor: torch.Tensor, received: list[int], sent: list[int], group: Any) -> torch.Tensor:
    """torch's differentiable all-to-all. Within `Overlap.run`, the other pass computes until it has finished."""
    if _active is None:
        return _functional_collectives.all_to_all_single(tensor, received, sent, group)
    return _AllToAll.apply(tensor, received, sent, group)


class _AllToAll(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, received: list[int], sent: list[int], group: Any) -> torch.Tensor:
        ctx.back = sent, received, group
        return _exchange(tensor, received, sent, group)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        return _exchange(grads[0], *ctx.back), None, None, None


def _exchange(tensor: torch.Tensor, received: list[int], sent: list[int], group: Any) -> torch.Tensor:
    output = tensor.new_empty(sum(received), *tensor.shape[1:])
    work: Any = dist.all_to_all_single(output, tensor.contiguous(), received, sent, group=group, async_op=True)
    if _active is not None:
        _active.switch()
    work.wait()
    return output


def _serve(functions: "SimpleQueue[Callable[[], None]]") -> None:
    while True:
        functions.get()()


class Overlap:
    """Runs pairs of passes in turns. The backward pass has its own thread, because it needs its own stack."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._passes: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # The thread never ends, because torch keeps Python objects in its thread-local state.
        threading.Thread(target=_serve, args=(self._passes,), name="firefly.scale overlap", daemon=True).start()
        self._turns = threading.Semaphore(0), threading.Semaphore(0)
        self._turn, self._paired = 0, False
        self._errors: list[BaseException] = []

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Covers a whole step, because a forward pass that runs alone may have its backward pass in a pair."""
        global _active
        _active = self
        try:
            yield
        finally:
            _active = None

    def run(self, forward: Callable[[], None], backward: Callable[[], None]) -> None:
        """Returns when both passes have finished."""
        accelerated = self._device.type != "cpu"
        stream = torch.accelerator.current_stream(self._device) if accelerated else None
        # Like the current device and stream, this setting belongs to a thread.
        replication = implicit_replication if DTensor._op_dispatcher._allow_implicit_replication else nullcontext

        def in_thread() -> None:
            if stream is not None:
                torch.accelerator.set_stream(stream)
            with replication():
                backward()

        # A layer's backward pass begins with an all-to-all, which the other layer's attention then hides.
        self._turn, self._paired, self._errors = 1, True, []
        self._passes.put(lambda: self._complete(1, in_thread))
        self._passes.put((finished := threading.Event()).set)
        self._turns[0].acquire()
        self._complete(0, forward)
        finished.wait()
        if self._errors:
            raise self._errors[0]

    def switch(self) -> None:
        """Lets the other pass run until it switches back or finishes."""
        if not self._paired:
            return
        # Dropout and its recomputation in the other pass use the same generators.
        with restored_generators(self._device):
            # The current thread does not identify the pass, because autograd has its own on an accelerator.
            mine, self._turn = self._turn, 1 - self._turn
            self._turns[1 - mine].release()
            self._turns[mine].acquire()
        if self._errors:
            raise RuntimeError("the other pass of this pair has failed")

    def _complete(self, mine: int, function: Callable[[], None]) -> None:
        try:
            # After a failure, further collectives would not match those of the other ranks.
            if not self._errors:
                function()
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._errors.append(error)
        if self._paired:
            self._paired = False
            self._turns[1 - mine].release()
