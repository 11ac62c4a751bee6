"""The cluster of docs/lab-setup.md under load, and what its users expect of it during a mishap."""

import re
import subprocess
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from guide import CLUSTER, Operator
from harness import TIMEOUT_SECONDS
from lab import Lab, LabMachine
from workload import USERS, Workload, share_torch
from writers import Writers

ROLES = ["manager", "meta", "scheduler"]
# Enough to reach every chain.
WRITES_PER_PHASE = 12
# A user is affected after this long without a successful write.
STALL_SECONDS = 10
MAX_FALSE_GREEN_SECONDS = 20
# An account without processes, so that its IDs can change.
IDLE_USER, IDLE_UID = "eve", 2005
GROUP, GID = "vision", 3001

# The guide's hours become minutes. The writers' files would fill the memory that holds the backups.
SCHEDULES = """
ff fs snapshot schedule set / --every 1m=2
ff backup schedule set /mnt/nfs/files --recovery-file /root/firefly-recovery.toml --every 3m --exclude /files
ff backup schedule run
"""


def wait_for_success(machine: LabMachine, script: str, user: str = "root") -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (result := machine.attempt(f"exec 2>&1; {script}", user)).returncode != 0:
        assert time.monotonic() < deadline, f"`{script}` keeps failing on {machine.name}:\n{result.stdout}"
        time.sleep(2)


class Cluster:
    def __init__(self, lab: Lab, has_torch: bool) -> None:
        self.lab, self.operator = lab, Operator(lab)
        self.workload = Workload(lab, share_torch(lab) if has_torch else "")
        self.machines = [lab.add(name) for name in CLUSTER]
        for section in ("Prepare the machines", "Firewall", "Create the cluster", "Add users"):
            self.operator.follow(section)
        for machine in self.machines:
            self.add_accounts(machine)
        for user in USERS:
            self.machines[0].run(f"install -d -o {user} -g {user} /mnt/fs3/{user}")
        self.machines[0].run(SCHEDULES)
        self.writers = Writers(lab, self.machines)
        self.problems: list[str] = []
        # The machines whose servers have failed in this round, and those on which only the mount has.
        self.down: set[LabMachine] = set()
        self.unmounted: set[LabMachine] = set()
        self.falsely_green_since: float | None = None
        self.wait_until_green()
        # The containers lack some kernel features. Lines about those must not count as a diagnosis.
        self.usual_lines = set(self.machines[0].output("ff status --check 2>&1; ff doctor 2>&1").splitlines())

    def others(self, *machines: LabMachine) -> list[LabMachine]:
        return [machine for machine in self.machines if machine not in machines]

    def has_quorum(self) -> bool:
        return len(self.down) <= 1

    def sound(self) -> list[LabMachine]:
        """The machines on which no write may fail."""
        return self.others(*self.down, *self.unmounted) if self.has_quorum() else []

    def observer(self, *faulty: LabMachine) -> LabMachine:
        """The least affected machine."""
        return min(self.machines, key=lambda it: (not it.is_on(), it in self.down, it in faulty, it in self.unmounted))

    def add_accounts(self, machine: LabMachine) -> None:
        for user, uid in (USERS | {IDLE_USER: IDLE_UID}).items():
            machine.run(f"id {user} || useradd --create-home --uid {uid} {user}")
        machine.run(f"groupadd --force --gid {GID} {GROUP}; usermod --append --groups {GROUP} {IDLE_USER}; sync -f /")

    def prepare(self, machine: LabMachine) -> None:
        for section in ("Prepare the machines", "Firewall", "Add users"):
            self.operator.follow(section, only_on=machine)
        self.add_accounts(machine)

    def wait_until_green(self) -> None:
        for machine in self.machines:
            wait_for_success(machine, "ff status --check")
        self.writers.wait_for_writes(self.machines, 2)

    def make_leader(self, machine: LabMachine) -> None:
        for role in ROLES:
            member = f"$(ff store status {role} | grep -oP '\\d+(?= +{re.escape(machine.address)}:)' | head -n 1)"
            wait_for_success(machine, f"ff store transfer-leader {role} {member}")
        self.leader = machine

    def report(self, problem: str) -> None:
        self.problems.append(problem)
        print(f"  {time.strftime('%T')} PROBLEM: {problem}")

    @contextmanager
    def collecting_problems(self) -> Iterator[None]:
        """Reports a failure of the block and continues, so that the repair still takes place."""
        try:
            yield
        except AssertionError as error:
            self.report(str(error))
        except (OSError, subprocess.TimeoutExpired):
            self.report(traceback.format_exc())

    def expect_line(self, observer: LabMachine, faulty: LabMachine, cause: str, is_degraded: bool = True) -> None:
        """One line of `ff status --check` or `ff doctor` must name the machine and the cause."""
        name = rf"\b({faulty.name}|{re.escape(faulty.address)})\b"
        deadline = time.monotonic() + TIMEOUT_SECONDS

        def matches(output: str) -> list[str]:
            lines = (line for line in output.splitlines() if line not in self.usual_lines)
            return [line.strip() for line in lines if re.search(name, line) and re.search(cause, line)]

        while True:
            status = observer.attempt("ff status --check 2>&1")
            output = status.stdout if matches(status.stdout) else status.stdout + observer.output("ff doctor 2>&1")
            lines = matches(output)
            if lines and not (is_degraded and status.returncode == 0):
                print(f"    diagnosis: {lines[0]}")
                return
            if time.monotonic() > deadline:
                problem = "the status is green" if lines else f"no line names {faulty.name} and /{cause}/"
                self.report(f"{problem}:\n{output}")
                return
            time.sleep(3)

    def expect_diagnosis(self, faulty: LabMachine, cause: str, is_degraded: bool = True) -> None:
        """A lost quorum may hide the cause. `watch_status` still requires that the status fails."""
        if self.has_quorum():
            self.expect_line(self.observer(faulty), faulty, cause, is_degraded)

    def expect_progress(self, *also_on: LabMachine) -> None:
        """Jobs may wait for the repair: by default, one restarts only when its lost rank is known to have ended."""
        with self.collecting_problems():
            self.writers.wait_for_writes([*self.sound(), *also_on], WRITES_PER_PHASE)

    def watch_status(self) -> None:
        """One sample of the rule that the status fails while a machine cannot write, whatever the cause."""
        time.sleep(3)
        now = time.monotonic()
        stalled = [each for each in self.machines if not self.writers.files_since(now - STALL_SECONDS, each)]
        observer = self.observer(*stalled)
        with observer.shutdown_lock:
            is_falsely_green = bool(stalled) and observer.is_on() and observer.succeeds("timeout 20 ff status --check")
        if not is_falsely_green:
            self.falsely_green_since = None
        elif self.falsely_green_since is None:
            self.falsely_green_since = now
        elif now - self.falsely_green_since > MAX_FALSE_GREEN_SECONDS:
            self.report(f"the status has passed for {MAX_FALSE_GREEN_SECONDS} s while {stalled[0].name} cannot write")
            # One report for each stall.
            self.falsely_green_since = float("inf")
