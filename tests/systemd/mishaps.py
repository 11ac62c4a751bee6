"""The ordinary mishaps of a lab, one after the other, on the cluster of docs/lab-setup.md under load.

The arguments are those of lab_setup.py, and then the names of the mishaps to run. The default is all of them.
"""

import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from guide import CLUSTER, Operator
from harness import TIMEOUT_SECONDS, eventually, run_tests
from lab import MTU, Lab, LabMachine
from workload import FILES, Workload

ROLES = ["manager", "meta", "scheduler"]
TARGET_PAUSE_SECONDS = 10
# Enough to reach every chain.
WRITES_PER_PHASE = 12

# The machines share the kernel's clock, so libfaketime moves that of the node's service.
FAKE_CLOCK = """
echo +0 > /run/clock
install -D -m 644 /dev/stdin /run/systemd/system/firefly@node.service.d/clock.conf <<END
[Service]
Environment=LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_TIMESTAMP_FILE=/run/clock
Environment=FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 NO_FAKE_STAT=1
END
"""
RESTART = "systemctl daemon-reload; systemctl restart firefly@node"


class Cluster:
    def __init__(self, lab: Lab) -> None:
        self.lab, self.operator = lab, Operator(lab)
        self.machines = [lab.add(name) for name in CLUSTER]
        for section in ("Prepare the machines", "Firewall", "Create the cluster", "Add users"):
            self.operator.follow(section)
        self.workload = Workload(lab, self.machines)
        self.wait_until_green()
        # The containers lack some kernel features. Lines about those must not count as a diagnosis.
        self.usual_lines = set(self.machines[0].output("ff status --check 2>&1; ff doctor 2>&1").splitlines())
        self.problems: list[str] = []

    def others(self, *machines: LabMachine) -> list[LabMachine]:
        return [machine for machine in self.machines if machine not in machines]

    def prepare(self, machine: LabMachine) -> None:
        for section in ("Prepare the machines", "Firewall", "Add users"):
            self.operator.follow(section, only_on=machine)

    def wait_until_green(self) -> None:
        for machine in self.machines:
            wait_for_success(machine, "ff status --check")
        self.workload.wait_for_writes(self.machines, 2)
        self.workload.wait_for_checkpoints()

    def make_leader(self, machine: LabMachine) -> LabMachine:
        """A fault does most harm on the machine that leads all roles."""
        for role in ROLES:
            member = re.search(rf"(\d+) +{re.escape(machine.address)}:", machine.run(f"ff store status {role}"))
            assert member, f"{machine.name} is no member of the {role} group"
            wait_for_success(machine, f"ff store transfer-leader {role} {member[1]}")
        self.wait_until_green()
        return machine

    def expect_diagnosis(self, observer: LabMachine, faulty: LabMachine, cause: str, is_degraded: bool = True) -> None:
        """One line of `ff status --check` or `ff doctor` must name the machine and the cause."""
        name = rf"\b({faulty.name}|{re.escape(faulty.address)})\b"
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            status, doctor = (observer.attempt(f"ff {command} 2>&1") for command in ("status --check", "doctor"))
            lines = [
                line.strip()
                for line in (status.stdout + doctor.stdout).splitlines()
                if line not in self.usual_lines and re.search(name, line) and re.search(cause, line)
            ]
            is_falsely_green = is_degraded and status.returncode == 0
            if lines and not is_falsely_green:
                print(f"  diagnosis: {lines[0]}")
                return
            if time.monotonic() > deadline:
                problem = "the status is green" if lines else f"no line names {faulty.name} and /{cause}/"
                self.problems.append(f"{problem}:\n{status.stdout}{doctor.stdout}")
                return
            time.sleep(3)

    def expect_progress(self, sound: Sequence[LabMachine]) -> None:
        """The job may wait for the repair: it restarts only when its rank on a lost node is known to have ended."""
        try:
            self.workload.wait_for_writes(sound, WRITES_PER_PHASE)
        except AssertionError as error:
            self.problems.append(f"during the fault: {error}")

    @contextmanager
    def mishap(self, sound: Sequence[LabMachine]) -> Iterator[None]:
        """Surrounds a fault and its repair. Problems are collected, so that the repair still takes place."""
        self.problems = []
        started = time.monotonic()
        resumes = len(self.workload.job_events("resumed"))
        try:
            yield
            self.wait_until_green()
        finally:
            writes = self.workload.writes_since(started, sound)
            self.problems += [f"cannot write {each.name}: {each.result}" for each in writes if each.result != "ok"]
            if writes:
                pause = max((each.ended or 0) - each.started for each in writes)
                print(f"  longest pause on a sound machine: {pause:.1f} s (target: under {TARGET_PAUSE_SECONDS} s)")
            for problem in self.problems:
                print(f"  PROBLEM: {problem}")
        resumes = len(self.workload.job_events("resumed")) - resumes
        print(f"  {self.workload.verify(started)} new files are intact; {resumes} ranks have resumed from checkpoints")
        assert not self.problems, "see the problems above"


def wait_for_success(machine: LabMachine, script: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (result := machine.attempt(f"exec 2>&1; {script}")).returncode != 0:
        assert time.monotonic() < deadline, f"`{script}` keeps failing on {machine.name}:\n{result.stdout}"
        time.sleep(2)


def mtu_fault(cluster: Cluster) -> None:
    """The machines use jumbo frames, but one switch port does not."""
    faulty = cluster.make_leader(cluster.workload.machine_of_job())
    sound = cluster.others(faulty)
    with cluster.mishap(sound):
        faulty.set_switch_port_mtu(1500)
        cluster.expect_progress(sound)
        cluster.expect_diagnosis(sound[0], faulty, "MTU")
        faulty.set_switch_port_mtu(MTU)


def one_way_link(cluster: Cluster) -> None:
    """A machine can connect to the others, but they cannot connect to it."""
    faulty = cluster.make_leader(cluster.workload.machine_of_job())
    sound = cluster.others(faulty)
    rule = "INPUT --in-interface eth0 --match conntrack --ctdir ORIGINAL --jump DROP"
    with cluster.mishap(sound):
        faulty.run(f"iptables --insert {rule}")
        cluster.expect_progress(sound)
        cluster.expect_diagnosis(sound[0], faulty, "unreachable|cannot (reach|connect)|firewall")
        faulty.run(f"iptables --delete {rule}")


def full_disk(cluster: Cluster) -> None:
    """Another program fills the system disk of the leader."""
    faulty = cluster.make_leader(cluster.workload.machine_of_job())
    sound = cluster.others(faulty)
    with cluster.mishap(sound):
        faulty.run("fallocate -l $(($(df --output=avail -B1 / | tail -1) - 1000000)) junk; ! cat /dev/zero > more-junk")
        cluster.expect_progress(sound)
        cluster.expect_diagnosis(sound[0], faulty, r"\bfull\b")
        faulty.run("rm junk more-junk")


def wrong_clock(cluster: Cluster) -> None:
    """The leader's clock is eight hours ahead for a while."""
    faulty = cluster.machines[1]
    sound = cluster.others(faulty)
    set_clock = "echo {} > /run/clock.new; mv /run/clock.new /run/clock"
    with cluster.mishap(sound):
        faulty.run(FAKE_CLOCK + RESTART)
        cluster.wait_until_green()
        cluster.make_leader(faulty)
        faulty.run(set_clock.format("+8h"))
        cluster.expect_progress(sound)
        cluster.expect_diagnosis(sound[0], faulty, "clock")
        faulty.run(set_clock.format("+0"))
        cluster.wait_until_green()
        ahead = int(sound[0].run(f"sync {FILES}; stat -c %Y {FILES}")) - time.time()
        if abs(ahead) > 600:
            cluster.problems.append(f"after the correction, a changed directory is dated {ahead:.0f} s ahead")
        faulty.run(f"rm -r /run/systemd/system/firefly@node.service.d; {RESTART}")


def copied_configuration(cluster: Cluster) -> None:
    """A new machine starts with a copy of /etc/firefly, and the original is then stopped for a while."""
    original = cluster.machines[2]
    sound = cluster.others(original)
    copy = cluster.lab.add("gpu4")
    cluster.prepare(copy)
    with cluster.mishap(sound):
        copy.run("base64 -d | tar -C /etc -x", stdin=original.run("tar -C /etc -c firefly | base64"))
        copy.run("systemctl enable --now firefly@node")
        cluster.expect_progress(cluster.machines)
        cluster.expect_diagnosis(sound[0], copy, "copy|copied")
        original.run("systemctl stop firefly@node")
        cluster.expect_progress(sound)
        original.run("systemctl start firefly@node")
        # The original returns with all its roles while the copy still runs.
        wait_for_success(sound[0], f"ff store status | grep -cE ' {original.address}:.* (leader|follower)' | grep -x 3")
        wait_for_success(sound[0], "ff status | grep -F ' 0 degraded, 0 down'")
        copy.run("ff cluster leave --force")
        cluster.lab.remove(copy)


def reinstalled_machine(cluster: Cluster) -> None:
    """The first machine is reinstalled, started with its old configuration, and then replaced."""
    first = cluster.make_leader(cluster.machines[0])
    sound = cluster.others(first)
    configuration = first.run("tar -C /etc -c firefly | base64")
    with cluster.mishap(sound):
        cluster.lab.cut_power(first)
        first.install_system()
        first.power_on()
        cluster.prepare(first)
        first.run("base64 -d | tar -C /etc -x; systemctl enable --now firefly@node", stdin=configuration)
        cluster.expect_progress(sound)
        cluster.expect_diagnosis(sound[0], first, "empty|reinstall|lost its")
        # A second control plane would show an empty cluster.
        for machine in cluster.machines:
            for command, expected in (("ff fs ls /", "files"), ("ff job ls", "trainer")):
                if expected not in (output := machine.output(f"{command} 2>&1")):
                    cluster.problems.append(f"`{command}` on {machine.name} lacks {expected}: {output}")
        cluster.operator.follow("Replace a reinstalled machine")
        cluster.workload.start_writer(first)


def address_change(cluster: Cluster) -> None:
    """DHCP gives the running leader a new address. The other machines' /etc/hosts keep the old one."""
    moved = cluster.make_leader(cluster.workload.machine_of_job())
    sound = cluster.others(moved)
    with cluster.mishap(sound):
        moved.set_address(f"{moved.address}0")
        cluster.expect_progress(sound)
        # The machine rejoins by itself, so only its name is left to repair.
        cluster.expect_diagnosis(sound[0], moved, "resolves|/etc/hosts", is_degraded=False)
        cluster.wait_until_green()
        for machine in cluster.machines:
            machine.run("cat > /etc/hosts; sync /etc/hosts", stdin=cluster.lab.hosts_file(machine.name))


def power_cut(cluster: Cluster) -> None:
    """All machines lose power. The last boots first and alone, and the first stays off until the others work."""
    first, second, third = cluster.machines
    with cluster.mishap(sound=[]):
        cluster.lab.cut_power(first, second, third)
        third.power_on()
        cluster.expect_diagnosis(third, first, "quorum|unreachable|does not answer|cannot (reach|connect)")
        second.power_on()
        eventually("two machines have elected leaders", lambda: second.output("ff store status").count(" leader") == 3)
        cluster.expect_diagnosis(second, first, "down|unreachable|does not answer|cannot (reach|connect)")
        first.power_on()


def nothing_is_lost(cluster: Cluster) -> None:
    cluster.workload.finish()
    # A new mount has nothing in its cache.
    for machine in cluster.machines:
        machine.run("systemctl restart mnt-fs3.mount")
    print(f"  all {cluster.workload.verify(since=0)} files are intact")
    cluster.machines[0].run("ff fs fsck; ff doctor; cd /mnt/fs3; ff run --nodes 3 -- ff reduce perf -b 1M -e 1M")


MISHAPS: list[Callable[[Cluster], None]] = [
    mtu_fault,
    one_way_link,
    full_disk,
    wrong_clock,
    copied_configuration,
    reinstalled_machine,
    address_change,
    power_cut,
]


def main() -> None:
    root, package, *names = sys.argv[1:]
    by_name = {mishap.__name__: mishap for mishap in MISHAPS}
    if unknown := set(names) - set(by_name):
        sys.exit(f"there is no mishap {', '.join(unknown)}: choose from {', '.join(by_name)}")
    lab = Lab(Path(root), Path(package))
    run_tests(Cluster(lab), [*(by_name[name] for name in names or by_name), nothing_is_lost], lab.diagnose)


if __name__ == "__main__":
    main()
