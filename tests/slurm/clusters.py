"""Private clusters of Slurm and Firefly, as cluster.sh starts them."""

import contextlib
import os
import queue
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
START_TIMEOUT = 240
# Job IDs start above this number, so that they can be told from other numbers in the output.
LAST_UNUSED_JOB_ID = 1100
PARTITIONS = {"slurm": "regular", "firefly": "default"}

SKIP_IDS = f'scancel "$(sbatch --parsable --hold --array 1-{LAST_UNUSED_JOB_ID} --wrap true)"'
RESET = """
scancel -u root
for node in $(sinfo -h -N -t drain -o %N); do scontrol update NodeName=$node State=RESUME; done
until [ -z "$(squeue -h)" ] && [ "$(sinfo -h -o %T)" = idle ]; do sleep 0.3; done
"""


@dataclass
class Result:
    directory: str
    exit_code: int
    stdout: str
    stderr: str


class Cluster:
    """A Firefly cluster if `ff` is given, otherwise a Slurm cluster. It starts at its first use."""

    def __init__(self, ff: Path | None) -> None:
        self.kind = "firefly" if ff else "slurm"
        self._arguments = [self.kind, str(ff)] if ff else [self.kind]
        self._resources = contextlib.ExitStack()
        self._directory: Path | None = None

    def run(self, script: str, timeout: float) -> Result:
        """Runs a Bash script in an empty directory on the login host, then cancels its jobs."""
        directory = self._directory or self._start()
        result = self._execute(directory, script, timeout)
        # Jobs that cannot be cancelled must not affect the next script.
        if self._execute(directory, RESET, 60).exit_code != 0:
            result.stdout += "the cluster did not become idle\n"
            self.stop()
        return result

    def stop(self) -> None:
        self._directory = None
        self._resources.close()

    def _start(self) -> Path:
        directory = Path(self._resources.enter_context(tempfile.TemporaryDirectory(prefix=f"{self.kind}-")))
        process = self._resources.enter_context(subprocess.Popen([HERE / "cluster.sh", directory, *self._arguments]))
        self._resources.callback(process.terminate)
        deadline = time.monotonic() + START_TIMEOUT
        while not (directory / "ready").exists():
            if process.poll() is not None or time.monotonic() > deadline:
                logs = "".join(f"\n{log.name}:\n{log.read_text()[-1500:]}" for log in directory.glob("*.log"))
                self.stop()
                raise RuntimeError(f"cannot start a {self.kind} cluster; check its logs:{logs}")
            time.sleep(0.2)
        if self.kind == "firefly":
            self._execute(directory, SKIP_IDS, START_TIMEOUT)
        self._directory = directory
        return directory

    def _execute(self, directory: Path, script: str, timeout: float) -> Result:
        work = tempfile.mkdtemp(prefix="work-", dir=directory)
        environment = {
            "PATH": "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin",
            "HOME": str(directory),
            "USER": "root",
            "LANG": "C.UTF-8",
            "CORPUS": str(HERE),
            "SCHEDULER": self.kind,
            "PARTITION": PARTITIONS[self.kind],
        }
        # A script in the command line would show up in the cases that inspect processes.
        file, stdout, stderr = (Path(f"{work}.{suffix}") for suffix in ("sh", "out", "err"))
        file.write_text(script)
        with stdout.open("w") as out, stderr.open("w") as err:
            process = subprocess.Popen(
                [directory / "enter", "bash", file],
                cwd=work,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(timeout)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        return Result(work, process.wait(), stdout.read_text(errors="replace"), stderr.read_text(errors="replace"))


class Pool:
    """Clusters of one kind. Each runs one task at a time, so that a script sees only its own jobs."""

    def __init__(self, ff: Path | None, size: int) -> None:
        self._threads = ThreadPoolExecutor(size)
        self._idle: queue.LifoQueue[Cluster] = queue.LifoQueue()
        for _ in range(size):
            self._idle.put(Cluster(ff))

    def submit(self, task: Callable[..., T], *arguments: object) -> Future[T]:
        """Calls `task(cluster, *arguments)` in the background."""

        def run() -> T:
            cluster = self._idle.get()
            try:
                return task(cluster, *arguments)
            finally:
                self._idle.put(cluster)

        return self._threads.submit(run)

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)
        while not self._idle.empty():
            self._idle.get().stop()
