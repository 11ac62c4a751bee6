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
        self._steps, self._phases = trace.Track("steps"), trace.Track("phases")
        self._losses = [trace.Curve(f"backward loss{suffix}") for suffix in ("", " 2", " 3")]
        self._norm = trace.Curve("gradient norm")
        self._total, self._wait = trace.Curve("step time (s)"), trace.Curve("wait for other ranks (s)")
        self._data = trace.Curve("wait for data (s)")

    def flush(
        self, file: StatusFile, resumed_step: int, has_charts: bool, has_peers: bool, clock: ThreadClock | None
    ) -> None:
        # What the program reports through `firefly.job` replaces the probe's version of it.
        job = sys.modules.get("firefly.job")
        reports_steps, reports_values = getattr(job, "_since", 0), getattr(job, "_curves", None)
        if reports_steps:
            self._steps.discard()
        if reports_values:
            for curve in (*self._losses, self._norm, self._total):
                curve.discard()
        phases = [self.phases.popleft() for _ in range(len(self.phases))]
        self._phases.record_all([(_PHASE_NAMES[phase], start, end) for phase, start, end in phases])
        samples = [self.samples.popleft() for _ in range(len(self.samples))]
        if not samples:
            return
        if not reports_steps:
            self._steps.record_all([(f"step {resumed_step + s.number}", s.start, s.end) for s in samples])
        # A reading after each step would be a system call in the training thread. Only means over steps are used.
        cpu, run_queue = clock.shares() if clock else (None, None)
        for sample in samples:
            own_time, wait = _write_sample(file, sample, cpu, run_queue)
            step = resumed_step + sample.number
            self._add_values(sample, step, has_charts and not reports_values)
            # The first step includes the warm-up, which would flatten the rest of a chart.
            if has_charts and sample.number > 1:
                times = 0 if reports_values else own_time, wait if has_peers else 0, sample.spent[DATA]
                for curve, time in zip((self._total, self._wait, self._data), times):
                    if time:
                        curve.add(time / 1e9, sample.end, step)
        for curve in (*self._losses, self._norm, self._total, self._wait, self._data):
            curve.summarize()

    def _add_values(self, sample: Sample, step: int, has_charts: bool) -> None:
        loss = sum(sample.losses) / sample.loss_scale
        norm = None if sample.is_scaled and not isfinite(sample.norm or 0) else sample.norm
        if not (isfinite(loss) and isfinite(norm or 0)):
            self.non_finite_step = min(self.non_finite_step, sample.number)
        if has_charts:
            bounds = (0, *sample.loss_ends)
            for curve, start, stop in zip(self._losses, (bounds[-1], *bounds), (None, *sample.loss_ends)):
                if part := sample.losses[start:stop]:
                    curve.add(sum(part) / sample.loss_scale, sample.end, step)
            if norm is not None:
                self._norm.add(norm, sample.end, step)


def _write_sample(
    file: StatusFile, sample: Sample, cpu_share: float | None, run_queue_share: float | None
) -> tuple[int, int | None]:
    """Returns the step's duration without occasional phases, and its wait for other ranks."""
    spent = sample.spent
    total = sample.end - sample.start if sample.device_total is None else sample.device_total
    other = min(total, spent[CHECKPOINT] + spent[COMPILATION] + spent[EVALUATION] + spent[RESTORE])
    wait = min(spent[COLLECTIVE], total - other) if sample.has_wait else None
    file.write_sample(
        sample.number,
        total // 1000,
        UNKNOWN if wait is None else wait // 1000,
        spent[DATA] // 1000,
        sample.gc // 1000,
        other // 1000,
        UNKNOWN if run_queue_share is None else int(run_queue_share * total) // 1000,
        UNKNOWN if cpu_share is None else int(cpu_share * total) // 1000,
    )
    return total - other, wait
