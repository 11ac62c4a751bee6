"""The processes of the acceptance test.

A supervisor never uses a GPU. It starts a new process for each rank and check, so that it can enforce the time limit
and so that a crash or a hang does not affect the next check. Supervisors exchange results through a store.
"""

import dataclasses
import faulthandler
import json
import multiprocessing
import os
import signal
import socket
import tempfile
import time
import traceback
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from .checks import CHECKS
from .measurement import Settings
from .routes import LIBRARY

__all__ = ["DEVICES", "Outcome", "Supervisor"]

DEVICES = "devices"
"""The check that only describes each rank's GPU."""
_LOG_BYTES = 8000
_GRACE_SECONDS = 60
"""How much longer than the time limit a supervisor waits for the others."""
# Each check names its backend, and the kill of a rank is not a failure of the job.
_REMOVED_VARIABLES = ("FIREFLY_INSTALL_AS", "FIREFLY_INTRA_NODE", "TORCHELASTIC_ERROR_FILE", "FIREFLY_CONTROL")

Outcome = dict[str, Any]
"""One rank's result: the fields of a `Measurement`, or `error` and `log`."""


@dataclass(frozen=True)
class _Task:
    check: str
    backend: str
    rank: int
    local_rank: int
    world: int
    store: tuple[str, int, str]
    """Host, port and key prefix."""
    time_limit: float
    settings: Settings


class Supervisor:
    """Runs one rank under a launcher, and otherwise `ranks` ranks on this node (default: one for each GPU, at least 2)."""

    def __init__(self, ranks: int | None, time_limit: float) -> None:
        for name in _REMOVED_VARIABLES:
            os.environ.pop(name, None)
        # Whatever the job has selected, only the checks of these features use them.
        os.environ.update(FIREFLY_REDUCE_STREAMS="0", FIREFLY_NCCL="nccl")
        # The fork server needs the library from its start.
        os.environ["LD_PRELOAD"] = f"{LIBRARY} {os.environ.get('LD_PRELOAD', '')}".strip()
        self._time_limit, timeout = time_limit, timedelta(seconds=time_limit + _GRACE_SECONDS)
        # A fork server imports torch once, and has none of the store's threads.
        self._processes = multiprocessing.get_context("forkserver")
        self._processes.set_forkserver_preload([__name__, "torch._dynamo"])
        if "RANK" in os.environ:
            store, rank, self.world = next(dist.rendezvous("env://", timeout=timeout))
            self.ranks = {rank: int(os.environ.get("LOCAL_RANK", "0"))}
            self._address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        else:
            self.world = ranks or max(2, torch.cuda.device_count())
            self.ranks = {rank: rank for rank in range(self.world)}
            store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timeout)
            self._address = "127.0.0.1", store.port
            os.environ.update(MASTER_ADDR="127.0.0.1", LOCAL_WORLD_SIZE=str(self.world))
        # torchrun's store outlives restarts.
        self._prefix = f"acceptance/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
        self._store = dist.PrefixStore(self._prefix, store)

    def shared(self, key: str, value: str) -> str:
        """The value that the first supervisor proposes for `key`."""
        return str(self._store.compare_set(key, "", value).decode())

    def run(self, check: str, backend: str, settings: Settings) -> list[Outcome]:
        """Runs a check on this supervisor's ranks, and returns the outcomes of all ranks."""
        key = f"{check}/{backend}"
        store = (*self._address, f"{self._prefix}/{key}/group")
        with tempfile.TemporaryDirectory() as directory:
            processes = {}
            for rank, local_rank in self.ranks.items():
                task = _Task(check, backend, rank, local_rank, self.world, store, self._time_limit, settings)
                processes[rank] = self._processes.Process(target=_rank_main, args=(task, Path(directory, str(rank))))
                processes[rank].start()
            deadline = time.monotonic() + self._time_limit
            for process in processes.values():
                process.join(max(0, deadline - time.monotonic()))
            hung = [process for process in processes.values() if process.is_alive()]
            _stop(hung)
            for rank, process in processes.items():
                is_victim = check == "killed_rank" and rank == self.world - 1
                outcome = self._outcome(Path(directory, str(rank)), process.exitcode, process in hung, is_victim)
                self._store.set(f"{key}/{rank}", json.dumps(outcome))
        return [json.loads(self._store.get(f"{key}/{rank}")) for rank in range(self.world)]

    def _outcome(self, path: Path, exit_code: int | None, hung: bool, is_victim: bool) -> Outcome:
        outcome: Outcome = {"error": f"exited with code {exit_code}"}
        if path.exists():
            outcome = json.loads(path.read_text())
        elif hung:
            outcome = {"error": f"exceeded the time limit of {self._time_limit:g} s"}
        elif is_victim and exit_code == -signal.SIGKILL:
            outcome = {}
        if "error" in outcome and path.with_suffix(".log").exists():
            outcome["log"] = path.with_suffix(".log").read_text(errors="replace")[-_LOG_BYTES:]
        return outcome

    def close(self) -> None:
        """Keeps rank 0, which may host the store, alive until all supervisors have read their results."""
        for rank in self.ranks:
            self._store.set(f"closed/{rank}", "")
        if 0 in self.ranks:
            self._store.wait([f"closed/{rank}" for rank in range(self.world)])


def _stop(processes: list[Any]) -> None:
    """SIGTERM makes a rank write its stacks to its log."""
    for process in processes:
        process.terminate()
    for process in processes:
        process.join(2)
        process.kill()
        process.join(2)


def _rank_main(task: _Task, path: Path) -> None:
    log = os.open(path.with_suffix(".log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    faulthandler.enable(log)
    faulthandler.register(signal.SIGTERM, log, chain=True)
    try:
        outcome = _run_check(task)
    except Exception as error:  # noqa: BLE001 - it goes into the report
        traceback.print_exc()
        outcome = {"error": f"{type(error).__name__}: {error}".splitlines()[0]}
    path.with_suffix(".part").write_text(json.dumps(outcome))
    path.with_suffix(".part").rename(path)
    os._exit(0)  # a failed group could block the interpreter's shutdown


def _run_check(task: _Task) -> Outcome:
    os.environ.update(RANK=str(task.rank), LOCAL_RANK=str(task.local_rank), WORLD_SIZE=str(task.world))
    if not torch.cuda.is_available():
        raise RuntimeError("torch finds no GPU; check the driver, CUDA_VISIBLE_DEVICES and that torch is a CUDA build")
    device = task.local_rank % torch.cuda.device_count()
    torch.cuda.set_device(device)
    if task.check == DEVICES:
        properties = torch.cuda.get_device_properties(device)
        host = socket.gethostname()
        node = os.environ.get("FIREFLY_NODE_ID") or host
        return {"host": host, "node": node, "device": device, "name": properties.name, "uuid": str(properties.uuid)}
    if task.check == "routes":
        os.environ["FIREFLY_NCCL"] = "ffreduce"  # a group that is split from an unrouted one is never routed
    host, port, prefix = task.store
    # Shorter than the time limit, so that the backend can name the missing rank first.
    timeout = timedelta(seconds=task.time_limit * 0.75)
    store = dist.PrefixStore(prefix, dist.TCPStore(host, port, is_master=False, timeout=timeout))
    dist.init_process_group(task.backend, store=store, rank=task.rank, world_size=task.world, timeout=timeout)
    measurement = CHECKS[task.check](task.settings)
    if task.check != "killed_rank":
        dist.barrier()
        dist.destroy_process_group()
    others = [
        each for each in range(torch.cuda.device_count()) if each != device and torch._C._cuda_hasPrimaryContext(each)
    ]
    if others and task.backend == "ffreduce":
        raise RuntimeError(f"the rank uses cuda:{device}, but also has a context on cuda:{others[0]}")
    return dataclasses.asdict(measurement)
