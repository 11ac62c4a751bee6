"""The phases of a step, and its measurements."""

from __future__ import annotations

from typing import Any

# The values of `Phase` in the gRPC messages.
NO_PHASE, DATA, CHECKPOINT, COMPILATION, COLLECTIVE, EVALUATION, RESTORE = range(7)


class Sample:
    """Times are in nanoseconds."""

    # The step's duration on the device, if its waits are measured there.
    device_total: int | None = None
    loss_scale = 1.0
    # In a GAN, each optimizer has its own loss. These positions end those of the second and later optimizers.
    loss_ends: tuple[int, ...] = ()

    def __init__(self, start: int) -> None:
        # Python's inline caches work only for attributes that the instance has.
        self.start = start
        self.number = self.end = self.gc = 0
        # It stays False if all collectives are in compiled code or in a CUDA graph. The wait is then unknown.
        self.has_wait = False
        # With loss scaling, gradients overflow in healthy runs.
        self.is_scaled = False
        # The gradient norm. Like a loss, it is a CPU tensor while its copy from the device may be in flight.
        self.norm: Any = None
        self.spent = [0] * 7
        self.losses: list[Any] = []
