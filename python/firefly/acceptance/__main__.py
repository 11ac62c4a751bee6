"""Tests Firefly on GPUs: collectives, DDP, FSDP2, checkpoints and a killed rank, compared with NCCL.

Without a launcher, it uses the GPUs of this node. Under `ff run` or torchrun, start one process for each GPU.
The exit code is 0 if all checks pass.
"""

import argparse
import os
import secrets
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from .checks import CHECKS, FFREDUCE_ONLY
from .measurement import Settings
from .report import Report
from .routes import store_thresholds, thresholds, thresholds_file
from .runner import DEVICES, Outcome, Supervisor


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m firefly.acceptance", description=__doc__)
    add = parser.add_argument
    add("checks", nargs="*", metavar="CHECK", help=f"checks to run (default: all): {', '.join(CHECKS)}")
    add("--report", default="firefly-acceptance.json", help="the report file, written by rank 0 (default: %(default)s)")
    add(
        "--directory",
        default=".",
        help="a directory on all nodes, for temporary checkpoints (default: the current one)",
    )
    add("--ranks", type=int, help="the number of ranks without a launcher (default: one for each GPU, at least 2)")
    add(
        "--mib",
        type=float,
        default=256,
        help="the size of the largest message and of the model; routes are timed up to 8 times that (default: %(default)s)",
    )
    add("--time-limit", type=float, default=300, help="seconds for each check and backend (default: %(default)s)")
    add("--no-nccl", action="store_true", help="skip the comparison with NCCL")
    arguments = parser.parse_args()
    if unknown := [check for check in arguments.checks if check not in CHECKS]:
        parser.error(f"unknown check {unknown[0]!r}; choose from {', '.join(CHECKS)}")
    if arguments.mib < 0.001 or arguments.time_limit <= 0:
        parser.error("--mib must be at least 0.001, and --time-limit must be positive")
    if "RANK" in os.environ and arguments.ranks is not None:
        parser.error("--ranks cannot be used under a launcher, which sets the number of ranks")
    ranks = int(os.environ.get("WORLD_SIZE", "1")) if "RANK" in os.environ else arguments.ranks
    if ranks is not None and ranks < 2:
        parser.error("the checks need at least 2 ranks")
    return arguments


def _run(
    arguments: argparse.Namespace, supervisor: Supervisor, settings: Settings, show: Callable[[str], None]
) -> bool:
    devices = supervisor.run(DEVICES, "", settings)
    report = Report(devices, vars(arguments))

    def save(complete: bool) -> None:
        if 0 in supervisor.ranks:
            report.write(Path(arguments.report), complete)

    save(complete=False)
    if report.failures:
        show("\n".join(report.failures))
        return False
    gpus = len({(device["host"], device["uuid"]) for device in devices})
    show(f"{supervisor.world} ranks on {gpus} x {devices[0]['name']}")
    if gpus < supervisor.world:
        show("NCCL is not compared, because it does not let ranks share a GPU.")
    if not report.has_times:
        show("These are not real GPUs, so no times are reported.")
    compares = gpus == supervisor.world and not arguments.no_nccl
    for check in dict.fromkeys(arguments.checks or CHECKS):
        backends = ["ffreduce", "nccl"] if compares and check not in FFREDUCE_ONLY else ["ffreduce"]
        if check == "routes":
            if not compares:
                show("skipped routes, which needs NCCL")
                continue
            backends = ["nccl"]
        show("\n".join(report.add(check, {backend: supervisor.run(check, backend, settings) for backend in backends})))
        save(complete=False)
    save(complete=True)
    if 0 in supervisor.ranks and report.has_times and not arguments.checks:
        show(_store(devices, report))
    return not report.failures


def _store(devices: list[Outcome], report: Report) -> str:
    """Records a complete run's verdict on the hardware. Returns the lines to print."""
    found = None if report.failures else thresholds(report.seconds("routes"))
    try:
        store_thresholds(devices, found, report.result("routes"))
    except OSError as error:
        return f"Cannot store the thresholds: {error}. Set FIREFLY_GPU_THRESHOLDS to a writable file."
    if found is None:
        return "No thresholds are stored for this hardware."
    routes = [f"{name}: {f'ffreduce from {size} bytes' if size else 'NCCL'}" for name, size in found.items()]
    return "\n".join([*routes, f"These thresholds are stored in {thresholds_file()}."])


def main() -> int:
    arguments = _parse()
    supervisor = Supervisor(arguments.ranks, arguments.time_limit)

    def show(text: str) -> None:
        if 0 in supervisor.ranks:
            print(text, flush=True)

    name = f"firefly-acceptance-{supervisor.shared('name', secrets.token_hex(4))}"
    directory = Path(arguments.directory, name).absolute()
    memory = Path(os.environ.get("FIREFLY_SHADOW") or f"/dev/shm/{name}")
    own_memory = "FIREFLY_SHADOW" not in os.environ  # otherwise the node's agent removes it
    os.environ["FIREFLY_SHADOW"] = str(memory)
    try:
        passed = _run(arguments, supervisor, Settings(int(arguments.mib * 2**20), str(directory / "checkpoints")), show)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        if own_memory:
            shutil.rmtree(memory, ignore_errors=True)
    show(f"{'All checks passed' if passed else 'FAILED'}. The report is in {arguments.report}.")
    supervisor.close()
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
