"""The measurements of one step."""

from __future__ import annotations

from typing import Any


class Sample:
    """Durations are in nanoseconds, and None is unknown."""

    number = total = data = gc = other = cpu = 0
    wait: int | None = None
    run_queue: int | None = None
    # The gradient norm. Like a loss, it is a CPU tensor while its copy from the device may be in flight.
    norm: Any = None
    loss_scale = 1.0
    # With loss scaling, gradients overflow in healthy runs.
    is_scaled = False

    def __init__(self) -> None:
        self.losses: list[Any] = []
