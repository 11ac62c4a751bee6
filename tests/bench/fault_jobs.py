"""The cluster and the jobs of faults.py. A job's record has what really happened, and what Firefly's commands said."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from fault_plans import HANGS, Plan

SCRIPTS = Path(__file__).resolve().parent / "unchanged"
STAND_IN = Path(__file__).resolve().parents[2] / "python/tests/cuda_standin"
# It exceeds the target of 60 s, so that a late report is told from none.
MAX_HANG_SECONDS = 80
# Without an event for this long, a job is stuck for a reason that was not injected.
STUCK_SECONDS = 400
GRACE_SECONDS = 60
POLL_SECONDS = 4
# Their imports compete for the CPU with the steps of running jobs.
MAX_STARTING_JOBS = 2


class JobFailed(Exception):
    pass


class Cluster:
    def __init__(self, ff: Path, directory: Path) -> None:
        self.directory = directory
        commands = directory / "bin"
        commands.mkdir(parents=True)
        for name in ("ff", "sbatch", "srun", "scontrol"):
            (commands / name).symlink_to(ff)
        path = f"{commands}{os.pathsep}{os.environ['PATH']}"
        self.environment = {**os.environ, "PATH": path, "FIREFLY_STATE": str(directory / "state")}
        self.starts = threading.Semaphore(MAX_STARTING_JOBS)

    def run(self, *command: Any, directory: Path | None = None, environment: dict[str, str] | None = None) -> str:
        result = subprocess.run(
            list(map(str, command)),
            cwd=directory,
            env={**self.environment, **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STUCK_SECONDS,
            check=False,
        )
        if result.returncode:
            raise JobFailed(f"`{' '.join(result.args)}` failed: {result.stderr.strip()}")
        return result.stdout

    @contextlib.contextmanager
    def running(self, port_base: int, slots: int) -> Iterator[None]:
        try:
            self.run("ff", "up", "--port-base", port_base, "--storage-servers=1", "--replication=1", "--agents=1")
            config = self.directory / "state/conf/agent-1.toml"
            lines = [line for line in config.read_text().splitlines() if not line.startswith("slots")]
            lines.insert(lines.index("[agent]") + 1, f"slots = {slots}")
            # In cgroups, jobs would get too little CPU time beside other work on the machine.
            config.write_text("\n".join([*lines, "[agent.limits]", "cgroups = false", ""]))
            self.run("ff", "up", "--restart")
            yield
        finally:
            self.run("ff", "down")


class Job:
    def __init__(self, cluster: Cluster, name: str, plan: Plan) -> None:
        self.cluster, self.plan = cluster, plan
        self.directory = cluster.directory / name
        self.id = ""
        self.releases: list[tuple[int, float]] = []
        (self.directory / "checkpoints").mkdir(parents=True)
        (self.directory / "plan.json").write_text(json.dumps(asdict(plan)))
        os.mkfifo(self.directory / "fifo")

    def environment(self) -> dict[str, str]:
        variables = {"TRIAL_DIRECTORY": str(self.directory), "PYTHONPATH": str(SCRIPTS), "OMP_NUM_THREADS": "1"}
        variables["DS_ACCELERATOR"] = "cuda" if self.plan.backend == "nccl" else "cpu"
        if self.plan.backend == "ffreduce":
            variables["FIREFLY_INSTALL_AS"] = "gloo"
        return variables

    def python(self) -> list[str]:
        if self.plan.backend != "nccl":
            return [sys.executable]
        # The stand-in's launcher would give each rank its own directory for NCCL's messages.
        library = self.cluster.run(sys.executable, STAND_IN, "printenv", "LD_PRELOAD").strip()
        messages = self.directory / "nccl"
        messages.mkdir()
        variables = [f"LD_PRELOAD={library}", f"FIREFLY_CUDA_STANDIN={messages}"]
        return ["env", "-u", "CUDA_VISIBLE_DEVICES", *variables, sys.executable]

    def submit(self) -> None:
        plan, python = self.plan, self.python()
        script = [str(SCRIPTS / f"train_{plan.trainer}.py")]
        if plan.trainer == "exit-handler":
            script = [str(SCRIPTS / "train_ddp.py"), "--exit-signal-handler"]
        options = [f"--suspendable={GRACE_SECONDS}s"] if plan.preemption_step else []
        submit = ["ff", "job", "submit", "--json", *options, *(f"--env={name}" for name in self.environment())]
        submit += ["--max-restarts=1"] if plan.purpose == "restart" else []
        if plan.trainer == "submitit":
            command = [sys.executable, *script, self.directory, plan.ranks, GRACE_SECONDS, *python]
        elif plan.launcher == "direct":
            command = [*submit, f"--ranks-per-node={plan.ranks}", "--", *python, *script]
        elif plan.launcher == "torchrun":
            torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={plan.ranks}"]
            command = [*submit, "--", *python, *torchrun, *script]
        else:
            batch = self.directory / "job.sh"
            batch.write_text(
                f"#!/bin/bash\n#SBATCH --ntasks-per-node={plan.ranks}\nsrun -K {shlex.join([*python, *script])}\n"
            )
            batch.chmod(0o755)
            command = [*submit, batch]
        output = self.cluster.run(*command, directory=self.directory, environment=self.environment())
        self.id = str(int(output) if plan.trainer == "submitit" else json.loads(output)["job_id"])

    def query(self, command: str) -> dict:
        return json.loads(self.cluster.run("ff", "job", command, "--json", self.id))

    def incidents(self) -> list[dict]:
        return self.query("why").get("incidents", [])

    def events(self) -> list[dict]:
        events = []
        for rank in range(self.plan.ranks):
            with contextlib.suppress(FileNotFoundError):
                # The last element is empty, or a line that is still being written.
                lines = (self.directory / f"events-{rank}").read_text().split("\n")[:-1]
                events += [{**json.loads(line), "rank": rank} for line in lines]
        return sorted(events, key=lambda event: event["time"])

    def await_event(self, wanted: Callable[[dict], bool]) -> dict:
        """Events are cheap to read. The scheduler is asked about the job's end only while there are no new ones."""
        count, changed = 0, time.monotonic()
        while True:
            events = self.events()
            if found := next(filter(wanted, events), None):
                return found
            if len(events) > count:
                count, changed = len(events), time.monotonic()
            elif (status := self.query("status"))["ended_unix_ms"] and len(self.events()) == count:
                raise JobFailed(f"the job ended early, as {status['state']}: {status['reason']}")
            elif time.monotonic() - changed > STUCK_SECONDS:
                raise JobFailed(f"the job made no step for {STUCK_SECONDS} s")
            time.sleep(POLL_SECONDS)

    def await_status(self, what: str, wanted: Callable[[dict], Any]) -> None:
        deadline = time.monotonic() + STUCK_SECONDS
        while not wanted(self.query("status")):
            if time.monotonic() > deadline:
                raise JobFailed(f"waited {STUCK_SECONDS} s for {what}")
            time.sleep(POLL_SECONDS)

    def hold_hang(self, index: int) -> None:
        """Lets a hang last until it is reported, and then ends it."""
        event = self.await_event(lambda event: event["kind"] == "fault" and event["fault"] == index)
        while time.time() < event["time"] + MAX_HANG_SECONDS:
            time.sleep(POLL_SECONDS)
            if any(
                each["kind"] == "hang" and each["detected_unix_ms"] > event["time"] * 1000 for each in self.incidents()
            ):
                break
        self.releases.append((index, time.time()))
        kind = self.plan.faults[index].kind
        if kind == "skipped-collective":
            self.cluster.run("ff", "job", "stop", self.id)
        elif kind == "file":
            os.close(os.open(self.directory / "fifo", os.O_WRONLY | os.O_NONBLOCK))
        else:
            os.kill(event["pid"], signal.SIGCONT)

    def preempt(self) -> None:
        self.await_event(lambda event: event["kind"] == "step" and event["step"] == self.plan.preemption_step)
        self.cluster.run("ff", "job", "suspend", self.id)
        self.await_status("the first attempt to end", lambda status: status["attempts"][0]["ended_unix_ms"])
        with self.cluster.starts:
            ended = self.query("status")["attempts"][0]["ended_unix_ms"] / 1000
            self.cluster.run("ff", "job", "resume", self.id)
            self.await_event(lambda event: event["kind"] == "step" and event["time"] > ended)
        self.stop()

    def stop(self) -> None:
        if not self.query("status")["ended_unix_ms"]:
            self.cluster.run("ff", "job", "stop", self.id)
        self.await_status("the job to stop", lambda status: status["ended_unix_ms"])

    def follow_plan(self) -> None:
        with self.cluster.starts:
            self.submit()
            self.await_event(lambda event: event["kind"] == "step" and event["rank"] == self.plan.ranks - 1)
        for index, fault in enumerate(self.plan.faults):
            if fault.kind in HANGS:
                self.hold_hang(index)
        if self.plan.preemption_step:
            self.preempt()
        elif self.plan.purpose != "faults":
            self.await_event(lambda event: event["kind"] == "step" and event["step"] == self.plan.steps)
        self.await_status("the job to end", lambda status: status["ended_unix_ms"])

    def run(self) -> dict:
        record: dict = {"name": self.directory.name, "plan": asdict(self.plan), "error": None}
        try:
            self.follow_plan()
        except (JobFailed, OSError) as error:
            record["error"] = str(error)
        if self.id:
            self.stop()
            self.cluster.run("sh", "-c", f"ff job logs {self.id} >job.log 2>&1", directory=self.directory)
            record |= {"status": self.query("status"), "incidents": self.incidents()}
        record |= {"events": self.events(), "releases": self.releases}
        (self.directory / "record.json").write_text(json.dumps(record))
        return record
