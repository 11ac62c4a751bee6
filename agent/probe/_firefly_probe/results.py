"""The tracks for `ff job results`: the scalars that a program logs, and its arguments."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from numbers import Real
from typing import Any

from . import trace

# Evaluation begins late, so its metrics have a limit of their own.
_MAX_METRICS = 16
_MAX_WITH_MAIN_METRICS = 20
_MAX_DIRECTORIES = 10_000
_EVALUATION = re.compile(r"(?<![a-z])(eval[a-z]*|val|valid[a-z]*|test)(?![a-z])", re.IGNORECASE)


class Scalars:
    def __init__(self) -> None:
        self.is_muted = self._has_omitted = self._has_arguments = False
        self._curves: tuple[dict[str, trace.Curve], ...] = ({}, {})
        # The log directory of the first writer of each metric.
        self._directories: dict[str, str] = {}

    def series_name(self, directory: str, tag: str) -> str:
        """In TensorBoard, writers with different directories make different series of one tag."""
        directory = os.path.normpath(directory) + os.sep
        last = os.path.basename(directory[:-1])
        name = f"{last}/{tag}" if _EVALUATION.fullmatch(last) and not _EVALUATION.search(tag) else tag
        if len(self._directories) < _MAX_DIRECTORIES and not self.is_muted:
            self._directories.setdefault(name, directory)
        first = self._directories.get(name, directory)
        shared = os.path.commonprefix([first, directory[:-1]]).rfind(os.sep) + 1
        return name if first == directory else directory[shared:] + tag

    def record_arguments(self) -> None:
        if not self._has_arguments and "FIREFLY_JOB_ID" in os.environ:
            self._has_arguments = True
            trace.record_arguments()

    def add(self, values: dict[str, Any], step: int = -1) -> None:
        reported = getattr(sys.modules.get("firefly.job"), "_curves", ())
        for name, value in values.items():
            if self.is_muted or not isinstance(name, str) or not isinstance(value, Real) or name in reported:
                continue
            curves = self._curves[bool(_EVALUATION.search(name))]
            is_main = name.lower().endswith(("loss", "acc", "accuracy", "reward"))
            if name not in curves and len(curves) < (_MAX_WITH_MAIN_METRICS if is_main else _MAX_METRICS):
                curves[name] = trace.Curve(name)
            if curve := curves.get(name):
                with suppress(OverflowError):
                    curve.add(float(value), step=step)
                curve.summarize()
            elif not self._has_omitted:
                self._has_omitted = True
                trace.Track("omitted metrics").ended(name, trace.now())
