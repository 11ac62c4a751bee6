"""The jobs of four users, and the comparison of their results with those of an undisturbed run."""

import json
import random
import time
from dataclasses import dataclass
from pathlib import Path

from harness import TIMEOUT_SECONDS, eventually, run
from lab import RECORDS, Lab, LabMachine

USERS = {"ann": 2001, "bob": 2002, "cho": 2003, "dan": 2004}
BUG_EXIT_CODE = 42
# On an overloaded host, PyTorch takes minutes to start.
JOB_TIMEOUT_SECONDS = 3 * TIMEOUT_SECONDS

TRAINER = "python3 /opt/test/checkpointer.py $records 3000"
SUBMIT = "ff job submit --name $name"
TORCH_PYTHON = "-e LD_LIBRARY_PATH=/opt/python/lib -e PYTHONPATH=/opt/packages -- /opt/python/bin/python"
# The user and the command of each kind of job. Only `saver` and `fenced` have options that concern failures.
KINDS = {
    "trainer": ("ann", f"{SUBMIT} -- {TRAINER}"),
    "two-node-trainer": ("ann", f"{SUBMIT} --nodes 2 -- {TRAINER}"),
    "torch": ("bob", f"{SUBMIT} --nodes 2 {TORCH_PYTHON}$version /opt/test/ddp.py $records"),
    "sweep": ("cho", 'ff sbatch -J $name --array 0-7%2 --wrap "python3 /opt/test/checkpointer.py $records 10"'),
    "preparation": ("dan", f"{SUBMIT} --output log -- bash /opt/test/prepare.sh"),
    "buggy": ("bob", f"{SUBMIT} -- sh /opt/test/buggy.sh $records"),
    "saver": ("bob", f"{SUBMIT} --grace 60s -- {TRAINER} 10"),
    "fenced": ("bob", f"{SUBMIT} --on-node-loss fence -- {TRAINER}"),
}
SHORT_KINDS = ["sweep", "preparation", "buggy"]
REFERENCE_KINDS = {"saver": "trainer", "fenced": "trainer"}


def share_torch(lab: Lab) -> str:
    """Gives new machines the interpreter and the packages of .venv, and returns the Python version."""
    python = Path(__file__).resolve().parents[2] / ".venv/bin/python"
    query = "import sys, sysconfig as c; print(sys.base_prefix, c.get_path('platlib'), c.get_python_version(), sep='\\n')"
    lab.software["/opt/python"], lab.software["/opt/packages"], version = run(python, "-c", query).splitlines()
    return version


@dataclass(frozen=True)
class Event:
    kind: str
    rank: str
    machine: str
    time: float


@dataclass(frozen=True)
class Job:
    kind: str
    name: str
    directory: str
    records: Path

    def events(self, *kinds: str, since: float = 0) -> list[Event]:
        # The last line may be incomplete.
        lines = (line.split() for line in self.records.read_text().split("\n")[:-1])
        events = (Event(kind, rank, machine, float(moment)) for kind, rank, _, machine, moment in lines)
        return [event for event in events if event.kind in kinds and event.time > since]

    def wait_for_checkpoints(self) -> None:
        now, ranks = time.monotonic(), 2 if self.kind == "two-node-trainer" else 1
        eventually(
            f"each rank of {self.name} has saved a checkpoint",
            lambda: len({event.rank for event in self.events("saved", since=now)}) == ranks,
            JOB_TIMEOUT_SECONDS,
        )


class Workload:
    def __init__(self, lab: Lab, python_version: str) -> None:
        self.lab, self.python_version = lab, python_version
        self.slow_steps = lab.records / "slow-steps"
        self.active: list[Job] = []
        self.succeeded: list[Job] = []
        self.submitted = self.lost = self.restarts = 0
        self.reference: dict[str, str] = {}

    def submit(self, kind: str, machine: LabMachine) -> Job:
        user, command = KINDS[kind]
        self.submitted += 1
        name = f"{kind}-{self.submitted}"
        job = Job(kind, name, f"/mnt/fs3/{user}/{name}", self.lab.records / name)
        job.records.touch()
        job.records.chmod(0o666)
        variables = f"name={name} records={RECORDS}/{name} version={self.python_version}"
        machine.run(f"{variables}; mkdir {job.directory}; cd {job.directory}; {command}", user)
        self.active.append(job)
        return job

    def start_trainer(self, kind: str, machine: LabMachine) -> Job:
        """It trains until `finish`."""
        self.slow_steps.touch()
        job = self.submit(kind, machine)
        job.wait_for_checkpoints()
        return job

    def fill_queue(self, machines: list[LabMachine], rng: random.Random) -> None:
        """These jobs start and end during the mishaps."""
        for kind in rng.sample(SHORT_KINDS, len(SHORT_KINDS)):
            self.submit(kind, rng.choice(machines))

    def finish(self, machine: LabMachine, healthy_since: float) -> list[str]:
        """Lets all jobs run to their end, and returns the problems."""
        self.slow_steps.unlink(missing_ok=True)
        jobs, self.active = self.active, []
        deadline = time.monotonic() + JOB_TIMEOUT_SECONDS
        problems = []
        for job in jobs:
            # 124 is the exit code of `timeout`.
            while machine.attempt(f"timeout 20 ff job wait {job.name}").returncode == 124 and time.monotonic() < deadline:
                pass
            if problem := self.judge(job, machine, healthy_since):
                self.lost += 1
                details = f"ff job why {job.name}; ff job status {job.name}; ff job logs {job.name} | tail -n 15"
                details += f"; tail -qn 3 {job.directory}/{{log,*.out}} 2> /dev/null; ff job stop {job.name} > /dev/null"
                output = machine.attempt(f"set +e; exec 2>&1; {details}", user=KINDS[job.kind][0]).stdout
                problems.append(f"{job.name} {problem}:\n{output}")
            elif job.kind != "buggy":
                self.succeeded.append(job)
        return problems

    def judge(self, job: Job, machine: LabMachine, healthy_since: float) -> str | None:
        status = json.loads(machine.run(f"ff --json job status {job.name}"))
        self.restarts += max(0, len(status["attempts"]) - 1)
        if job.kind == "buggy":
            if (status["state"], status["exit_code"]) != ("failed", BUG_EXIT_CODE):
                return "has not failed with its own exit code"
            return "was retried on a healthy cluster" if len(job.events("crashed", since=healthy_since)) > 1 else None
        if status["state"] != "succeeded":
            return "has not succeeded"
        if events := job.events("lost", "damaged"):
            return f"has a {events[0].kind} checkpoint"
        if not machine.succeeds(f"find {job.directory} -name 'attempts-*' | xargs -rn 1 sort --check --numeric-sort"):
            return "has a write of an old attempt after a write of the next"
        return self.compare_result(job, machine, job.directory)

    def compare_result(self, job: Job, machine: LabMachine, directory: str) -> str | None:
        """The first job of each kind is the undisturbed run."""
        result = machine.output(f"cd {directory}; grep -H . result-*")
        expected = self.reference.setdefault(REFERENCE_KINDS.get(job.kind, job.kind), result)
        return None if result and result == expected else f"has the result {result!r} instead of {expected!r}"
