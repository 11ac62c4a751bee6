"""The part of an in-memory checkpoint that comes from accelerators. It blocks neither the host nor the next step."""

import functools
import threading
import time
from collections.abc import Callable, Sequence

import torch

from . import native
from .layout import CheckpointError

__all__ = ["DeviceCopy"]

_POLL_INTERVAL = 0.002


@functools.cache
def _copy_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


class DeviceCopy:
    """Copies device tensors into a registered file, and then starts the work that validates and replicates the file."""

    def __init__(
        self, copies: Sequence[tuple[torch.Tensor, torch.Tensor, bool]], finish: Callable[[], native.MemoryCopy]
    ) -> None:
        """
        copies  source, target, and whether the source is stable until the next optimizer step
        finish  called on a thread when all data is in the file
        """
        self._events: dict[torch.device, torch.Event] = {}
        for device in {source.device for source, _, _ in copies}:
            own = [copy for copy in copies if copy[0].device == device]
            # The next forward pass may change these, so they are copied in the order of the trainer's stream.
            for source, target, stable in own:
                if not stable:
                    target.copy_(source, non_blocking=True)
            stream = _copy_stream(device)
            stream.wait_stream(torch.accelerator.current_stream(device))
            with stream:
                for source, target, stable in own:
                    if stable:
                        target.copy_(source, non_blocking=True)
            self._events[device] = stream.record_event()
        self._finished: native.MemoryCopy | None = None
        self._error: Exception | None = None
        # The thread keeps the sources alive. It is a daemon, so that a hung device cannot keep the process from exiting.
        self._thread = threading.Thread(target=self._run, args=(copies, finish), name="firefly checkpoint", daemon=True)
        self._thread.start()

    def _run(self, copies: object, finish: Callable[[], native.MemoryCopy]) -> None:
        try:
            for device, event in self._events.items():
                torch.accelerator.set_device_index(device.index)  # a new thread would create a context on device 0
                # `synchronize` would spin, and would abort the process if it returned during interpreter shutdown.
                while not event.query():
                    time.sleep(_POLL_INTERVAL)
            self._finished = finish()
        except Exception as error:  # noqa: BLE001 - `wait` raises it
            self._error = error

    def block_streams(self) -> None:
        """Makes the current streams wait until the sources may change."""
        for device, event in self._events.items():
            torch.accelerator.current_stream(device).wait_event(event)

    def wait(self, committed: bool) -> None:
        self._thread.join()
        if self._finished is None:
            raise CheckpointError(str(self._error)) from self._error
        self._finished.wait(committed)

    def is_done(self) -> bool:
        return not self._thread.is_alive() and (self._finished is None or self._finished.is_done())

    def close(self) -> None:
        self._thread.join()
        if self._finished is not None:
            self._finished.close()
