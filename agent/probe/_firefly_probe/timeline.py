"""The probe's tracks for `ff job trace`, and its charts for the web UI."""

from __future__ import annotations

import itertools
import sys

from . import trace
from .sample import Sample

# The `firefly` package has its own copy of that module, and the file names of the two must differ.
trace._numbers = itertools.count(1000)


class Timeline:
    """What the program reports through `firefly.job` replaces the probe's version of it."""

    def __init__(self) -> None:
        self._steps, self._phases = trace.Track("steps"), trace.Track("phases")
        self._loss, self._norm = trace.Curve("backward loss"), trace.Curve("gradient norm")
        self._total, self._wait = trace.Curve("step time (s)"), trace.Curve("wait for other ranks (s)")
        self._data = trace.Curve("wait for data (s)")

    def add_phase(self, name: str, start: int) -> None:
        self._phases.ended(name, start)

    def add_step(self, number: int, start: int) -> None:
        if getattr(sys.modules.get("firefly.job"), "_since", 0):
            self._steps.discard()
        else:
            self._steps.ended(f"step {number}", start)

    def add_values(self, sample: Sample, loss: float | None, norm: float | None) -> None:
        if getattr(sys.modules.get("firefly.job"), "_curves", None):
            for curve in (self._loss, self._norm, self._total):
                curve.discard()
        else:
            if loss is not None:
                self._loss.add(loss)
            if norm is not None:
                self._norm.add(norm)
            # The first step includes the warm-up, which would flatten the rest of the chart.
            if sample.number > 1:
                self._total.add((sample.total - min(sample.other, sample.total)) / 1e9)
        if sample.number > 1:
            if sample.wait:
                self._wait.add(sample.wait / 1e9)
            if sample.data:
                self._data.add(sample.data / 1e9)
