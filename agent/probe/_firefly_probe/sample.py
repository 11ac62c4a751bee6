"""The phases of a step, and its measurements."""

from __future__ import annotations

from typing import Any

# The values of `Phase` in the gRPC messages.
NO_PHASE, DATA, CHECKPOINT, COMPILATION, COLLECTIVE, EVALUATION, RESTORE = range(7)


class Sample:
    """Times are in nanoseconds."""

    number = end = gc = 0
    # It stays False if all collectives are in compiled code or in a CUDA graph. The wait is then unknown.
    has_wait = False
    # The step's duration on the device, if its waits are measured there.
    device_total: int | None = None
    # A reading of `ThreadClock` at the end.
    thread_times: tuple[int, bytes | int] = (0, 0)
    # The gradient norm. Like a loss, it is a CPU tensor while its copy from the device may be in flight.
    norm: Any = None
    loss_scale = 1.0
    # With loss scaling, gradients overflow in healthy runs.
    is_scaled = False

    def __init__(self, start: int) -> None:
        self.start = start
        self.spent = [0] * 7
        self.losses: list[Any] = []
