"""Measurements on a CUDA device, whose results are collected later without a synchronisation.

With NCCL, a wait for other ranks blocks a stream and not the host. So the probe records an event on the training
stream before and after each wait. The time between the two is the time for which that stream was stalled.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import torch

from .sample import COLLECTIVE, Sample

# Steps with more waits are timed less often, to save CPU time. The scheduler needs two timed steps in ten.
_MAX_MEAN_WAITS = 64
_MAX_PERIOD = 4
_MAX_EVENTS = 16_384
_MAX_PENDING_STEPS = 128


class DeviceTimer:
    def __init__(self, index: int) -> None:
        self._index = index
        self.stream = torch.cuda.current_stream(index)
        # After a collective on another stream, as in FSDP, a wait for a stream is a wait for other ranks.
        self.has_side_collectives = False
        self._is_timing = self._is_waiting = False
        self._waits = 0
        self._start: Any = None
        self._events: list[Any] = []
        self._unused: list[Any] = []
        self._pending: deque[tuple[Sample, Any, Any, list[Any] | None]] = deque()

    def copy(self, scalar: Any) -> Any:
        """A CPU tensor that has the value of `scalar` when the step's last event is complete."""
        if _is_capturing() or scalar.device.index != self._index or not self.is_on_training_stream():
            return None
        return scalar.detach().to("cpu", non_blocking=True)

    def is_on_training_stream(self) -> bool:
        return bool(torch._C._cuda_getCurrentStream(self._index)[0] == self.stream.stream_id)

    def begin_wait(self) -> None:
        self._waits += 1
        if self._is_timing and (len(self._events) >= _MAX_EVENTS or _is_capturing()):
            self._is_timing = False
        if self._is_timing:
            self._events.append(self._record())
            self._is_waiting = True

    def end_wait(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self._events.append(self._record())

    def end_step(self, sample: Sample) -> list[Sample]:
        """Returns the samples that the device has completed, in order."""
        events = self._events if self._is_timing and not self._is_waiting else None
        # A power of two, so that ranks with similar numbers of waits time the same steps.
        period = min(_MAX_PERIOD, 1 << (max(0, self._waits - 1) // _MAX_MEAN_WAITS).bit_length())
        self._events, self._waits, self._is_waiting = [], 0, False
        if _is_capturing():
            # An event would become part of the graph, and a query would invalidate the capture.
            self._pending.append((sample, None, None, None))
            self._start, self._is_timing = None, False
            return []
        start, end = self._start, self._record()
        self._start, self._is_timing = end, (sample.number + 1) % period == 0
        if not self.is_on_training_stream():
            self.stream, self._start, self._is_timing = torch.cuda.current_stream(self._index), None, False
            events = None
        self._pending.append((sample, start, end, events))
        complete = []
        while self._pending:
            end = self._pending[0][2]
            is_ready = end is not None and end.query()
            if end is not None and not is_ready and len(self._pending) <= _MAX_PENDING_STEPS:
                break
            complete.append(self._collect(*self._pending.popleft(), is_ready))
        return complete

    def _collect(self, sample: Sample, start: Any, end: Any, events: list[Any] | None, is_ready: bool) -> Sample:
        has_wait, sample.has_wait = sample.has_wait, False
        # This frees the pinned tensors here. In another thread, that could disturb a capture.
        sample.losses = [float(loss) for loss in sample.losses] if is_ready else []
        sample.norm = float(sample.norm) if is_ready and sample.norm is not None else None
        if is_ready and start is not None:
            # The host runs ahead of the device, so the total must come from the same clock as the waits.
            sample.device_total = _elapsed(start, end)
            self._unused.append(start)
            if events is not None:
                sample.has_wait, sample.spent[COLLECTIVE] = has_wait, sum(map(_elapsed, events[::2], events[1::2]))
                self._unused += events
        return sample

    def _record(self) -> Any:
        event = self._unused.pop() if self._unused else torch.cuda.Event(enable_timing=True)
        event.record(self.stream)
        return event


def _is_capturing() -> bool:
    return bool(torch._C._cuda_isCurrentStreamCapturing())


def _elapsed(start: Any, end: Any) -> int:
    return max(0, int(start.elapsed_time(end) * 1e6))
