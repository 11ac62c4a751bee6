"""The verdict on each check, and the report file."""

import json
import math
import os
import platform
from pathlib import Path
from typing import Any

import torch

import firefly

from .checks import LOSS_TOLERANCE
from .runner import Outcome

__all__ = ["Report"]

_STAND_IN = "CUDA stand-in"
"""The device name of the test suite's stand-in, whose times say nothing about a GPU."""


class Report:
    def __init__(self, devices: list[Outcome], arguments: dict[str, Any]) -> None:
        self.failures = _errors("devices", devices)
        self.has_times = all(device.get("name") != _STAND_IN for device in devices)
        self._checks: dict[str, Any] = {}
        self._header = {
            "firefly": firefly.__version__,
            "torch": torch.__version__,
            "cuda": torch.version.cuda,
            "kernel": platform.release(),
            "arguments": arguments,
            "environment": {
                name: value
                for name, value in sorted(os.environ.items())
                if name.startswith(("NCCL_", "CUDA_", "TORCH_NCCL_", "FIREFLY_REDUCE_"))
            },
            "ranks": devices,
        }

    def add(self, check: str, outcomes: dict[str, list[Outcome]]) -> list[str]:
        """Judges a check by the ranks' outcomes under each backend. Returns the lines to print."""
        failures = [error for backend, ranks in outcomes.items() for error in _errors(f"{check} on {backend}", ranks)]
        if not failures and len(outcomes) > 1:
            pairs = enumerate(zip(outcomes["ffreduce"], outcomes["nccl"], strict=True))
            failures = [
                f"{check}, rank {rank}: the results differ from NCCL's" for rank, pair in pairs if _differ(*pair)
            ]
        backends = {backend: self._summary(ranks) for backend, ranks in outcomes.items()}
        self._checks[check] = {"passed": not failures, **backends}
        self.failures += failures
        lines = [f"{'FAILED' if failures else 'ok':6} {check}", *(f"       {failure}" for failure in failures)]
        for case, seconds in self.seconds(check).items():
            line = f"       {case:>16}: {seconds * 1e3:9.3f} ms"
            if len(outcomes) > 1 and (nccl := backends["nccl"].get("seconds", {}).get(case)):
                line += f"   NCCL {nccl * 1e3:9.3f} ms   speed relative to NCCL {nccl / seconds:.2f}"
            lines.append(line)
        return lines

    def seconds(self, check: str) -> dict[str, float]:
        return dict(self.result(check).get("seconds", {}))

    def result(self, check: str) -> dict[str, Any]:
        """A check's summary under ffreduce, or under its only backend."""
        backends = self._checks.get(check, {})
        return dict(backends.get("ffreduce", backends.get("nccl", {})))

    def _summary(self, ranks: list[Outcome]) -> dict[str, Any]:
        """Times and memory are the maximum over all ranks."""
        if errors := {str(rank): outcome for rank, outcome in enumerate(ranks) if "error" in outcome}:
            return {"errors": errors}
        seconds = {case: max(each.get("seconds", {}).get(case, 0) for each in ranks) for case in ranks[0]["seconds"]}
        summary = {
            "seconds": seconds if self.has_times else None,
            "losses": ranks[0]["losses"],
            "transport": ranks[0].get("transport"),
            "peak_bytes": max(each.get("peak_bytes") or 0 for each in ranks),
        }
        return {name: value for name, value in summary.items() if value}

    def write(self, path: Path, complete: bool) -> None:
        """An incomplete report never counts as passed."""
        verdict = {"passed": complete and not self.failures, "complete": complete, "failures": self.failures}
        path.write_text(json.dumps({**verdict, **self._header, "checks": self._checks}, indent=2) + "\n")


def _errors(what: str, ranks: list[Outcome]) -> list[str]:
    return [f"{what}, rank {rank}: {outcome['error']}" for rank, outcome in enumerate(ranks) if "error" in outcome]


def _differ(ours: Outcome, nccl: Outcome) -> bool:
    losses = zip(ours["losses"], nccl["losses"], strict=True)
    return ours["checksum"] != nccl["checksum"] or not all(
        math.isclose(*pair, rel_tol=LOSS_TOLERANCE) for pair in losses
    )
