"""The output of samples and phases: to the status file, to tracks for `ff job trace`, and to the web UI's charts.

The training thread only queues them. The monitor writes them in batches, which costs a fraction of the time.
"""

from __future__ import annotations

import itertools
import sys
from collections import deque
from math import isfinite

from . import trace
from .clocks import ThreadClock
from .sample import CHECKPOINT, COLLECTIVE, COMPILATION, DATA, EVALUATION, RESTORE, Sample
from .status import UNKNOWN, StatusFile

# The `firefly` package has its own copy of that module, and the file names of the two must differ.
trace._numbers = itertools.count(1000)

_MAX_QUEUED = 8192
_PHASE_NAMES = {
    DATA: "data loading",
    CHECKPOINT: "checkpoint",
    COMPILATION: "compilation",
    EVALUATION: "evaluation",
    RESTORE: "restore",
}


class Reporter:
    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=_MAX_QUEUED)
        # The phase, its start and its end.
        self.phases: deque[tuple[int, int, int]] = deque(maxlen=_MAX_QUEUED)
        self.non_finite_step = UNKNOWN
        self._thread_times: tuple[int, bytes | int] = (0, 0)
        self._steps, self._phases = trace.Track("steps"), trace.Track("phases")
        self._loss, self._norm = trace.Curve("backward loss"), trace.Curve("gradient norm")
        self._total, self._wait = trace.Curve("step time (s)"), trace.Curve("wait for other ranks (s)")
        self._data = trace.Curve("wait for data (s)")

    def flush(self, file: StatusFile, resumed_step: int, has_charts: bool) -> None:
        # What the program reports through `firefly.job` replaces the probe's version of it.
        job = sys.modules.get("firefly.job")
        reports_steps, reports_values = getattr(job, "_since", 0), getattr(job, "_curves", None)
        if reports_steps:
            self._steps.discard()
        if reports_values:
            for curve in (self._loss, self._norm, self._total):
                curve.discard()
        for _ in range(len(self.phases)):
            phase, start, end = self.phases.popleft()
            self._phases.record(_PHASE_NAMES[phase], start, end)
        for _ in range(len(self.samples)):
            sample = self.samples.popleft()
            values = self._write(file, sample)
            if not reports_steps:
                self._steps.record(f"step {resumed_step + sample.number}", sample.start, sample.end)
            for curve, value in values.items() if has_charts else ():
                if value is not None and (not reports_values or curve in (self._wait, self._data)):
                    curve.add(value, sample.end)

    def _write(self, file: StatusFile, sample: Sample) -> dict[trace.Curve, float | None]:
        """Returns the sample's values for the charts."""
        spent = sample.spent
        total = sample.end - sample.start if sample.device_total is None else sample.device_total
        other = min(total, spent[CHECKPOINT] + spent[COMPILATION] + spent[EVALUATION] + spent[RESTORE])
        wait = min(spent[COLLECTIVE], total - other) if sample.has_wait else None
        cpu, run_queue = ThreadClock.difference(self._thread_times, sample.thread_times)
        self._thread_times = sample.thread_times
        durations = (total, wait, spent[DATA], sample.gc, other, run_queue, cpu)
        file.write_sample(sample.number, *[UNKNOWN if time is None else time // 1000 for time in durations])

        loss = sum(sample.losses) / sample.loss_scale if sample.losses else None
        norm = None if sample.is_scaled and not isfinite(sample.norm or 0) else sample.norm
        if not (isfinite(loss or 0) and isfinite(norm or 0)):
            self.non_finite_step = min(self.non_finite_step, sample.number)
        values = {self._loss: loss, self._norm: norm}
        # The first step includes the warm-up, which would flatten the rest of a chart.
        if sample.number > 1:
            values[self._total] = (total - other) / 1e9
            values[self._wait] = wait / 1e9 if wait else None
            values[self._data] = spent[DATA] / 1e9 or None
        return values
