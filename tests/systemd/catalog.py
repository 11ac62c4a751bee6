"""The mishaps of the endurance test.

Each is a generator. Before its `yield`, it injects the fault and checks what users see. After it, it does what the
manual asks of the operator, and no more. Other mishaps strike in between, on other machines or on the whole cluster.
"""

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum, auto

from harness import eventually, run
from lab import ADDRESSES, DATA_DISK, MTU, LabMachine
from lab_cluster import GID, GROUP, IDLE_UID, IDLE_USER, Cluster, wait_for_success
from slowness import cpu_starvation, latency, saturation
from writers import FILES

TARGET_FAILOVER_SECONDS = 60
SWITCH_RESTART_SECONDS = 60
UNREACHABLE = "unreachable|does not answer|no reply|cannot (reach|connect)"
WATCHDOG = "$(pgrep -x fs3-watchdog)"
MOUNT_PROCESS = f"$(ps -o ppid= {WATCHDOG})"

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

Steps = Iterator[None]
Script = Callable[[Cluster, LabMachine], Steps]


class Impact(Enum):
    # No write may fail, even on the affected machine.
    NONE = auto()
    MOUNT = auto()
    MACHINE = auto()
    NETWORK = auto()
    REBOOT_OF_ALL = auto()


@dataclass(frozen=True)
class Mishap:
    name: str
    script: Script
    impact: Impact
    # It needs an otherwise healthy cluster, so it begins first and is repaired last.
    is_outermost: bool
    # The kind of trainer that it needs, and the only machine that it can strike.
    trainer: str | None
    machine: str | None

    @property
    def is_cluster_wide(self) -> bool:
        return self.impact in (Impact.NETWORK, Impact.REBOOT_OF_ALL)


MISHAPS: dict[str, Mishap] = {}


def mishap(
    impact: Impact, is_outermost: bool = False, trainer: str | None = None, machine: str | None = None
) -> Callable[[Script], Script]:
    def register(script: Script) -> Script:
        MISHAPS[script.__name__] = Mishap(script.__name__, script, impact, is_outermost, trainer, machine)
        return script

    return register


# ---- The network


@mishap(Impact.MACHINE)
def mtu_fault(cluster: Cluster, faulty: LabMachine) -> Steps:
    """The machines use jumbo frames, but one switch port does not."""
    faulty.set_switch_port_mtu(1500)
    cluster.expect_progress()
    cluster.expect_diagnosis(faulty, "MTU")
    yield
    faulty.set_switch_port_mtu(MTU)


def drop_packets(cluster: Cluster, faulty: LabMachine, match: str, cause: str) -> Steps:
    rule = f"INPUT --in-interface eth0 {match} --jump DROP"
    faulty.run(f"iptables --insert {rule}")
    cluster.expect_progress()
    cluster.expect_diagnosis(faulty, cause)
    yield
    faulty.run(f"iptables --delete {rule}")


@mishap(Impact.MACHINE)
def one_way_link(cluster: Cluster, faulty: LabMachine) -> Steps:
    """A machine can connect to the others, but they cannot connect to it."""
    return drop_packets(cluster, faulty, "--match conntrack --ctdir ORIGINAL", "unreachable|cannot (reach|connect)|firewall")


@mishap(Impact.MACHINE)
def blocked_port(cluster: Cluster, faulty: LabMachine) -> Steps:
    """A new firewall rule blocks the storage server."""
    return drop_packets(cluster, faulty, "--protocol tcp --dport 7403", "firewall blocks.*7403")


@mishap(Impact.MACHINE, is_outermost=True)
def address_change(cluster: Cluster, moved: LabMachine) -> Steps:
    """DHCP gives a running machine a new address. The other machines' /etc/hosts keep the old one."""
    original = ADDRESSES[moved.name]
    moved.set_address(f"{original}0" if moved.address == original else original)
    cluster.expect_progress()
    # The machine rejoins by itself, so only its name is left to repair.
    cluster.expect_diagnosis(moved, "resolves|/etc/hosts(?! maps its host name)", is_degraded=False)
    yield
    with cluster.collecting_problems():
        cluster.wait_until_green()
    for machine in cluster.machines:
        machine.run("cat > /etc/hosts; sync /etc/hosts", stdin=cluster.lab.hosts_file(machine.name))


@mishap(Impact.NETWORK)
def switch_restart(cluster: Cluster, _: LabMachine) -> Steps:
    run("ip", "link", "set", "switch", "down")
    time.sleep(SWITCH_RESTART_SECONDS)
    yield
    run("ip", "link", "set", "switch", "up")


# ---- Slow is not dead


def expect_convergence(cluster: Cluster, slow: LabMachine) -> None:
    """A change of leader makes the slow machine connect again."""
    with cluster.collecting_problems():
        if not cluster.down:
            cluster.make_leader(cluster.others(slow, cluster.leader)[0])
        cluster.writers.wait_for_writes(cluster.sound(), 3)
        if cluster.sound() == cluster.machines:
            wait_for_success(cluster.observer(slow), "ff status --check")


@mishap(Impact.NONE)
def slow_link(cluster: Cluster, slow: LabMachine) -> Steps:
    with latency(slow, round_trip_seconds=0.2):
        expect_convergence(cluster, slow)
        yield


@mishap(Impact.NONE)
def saturated_link(cluster: Cluster, slow: LabMachine) -> Steps:
    with saturation(slow, sender=cluster.observer(slow)):
        expect_convergence(cluster, slow)
        yield


@mishap(Impact.NONE)
def overloaded_cpus(cluster: Cluster, slow: LabMachine) -> Steps:
    with cpu_starvation(slow):
        expect_convergence(cluster, slow)
        yield


# ---- Mounts


@mishap(Impact.MOUNT)
def mount_crash(cluster: Cluster, faulty: LabMachine) -> Steps:
    """The watchdog mounts again, but the working directories of running jobs stay on the dead mount."""
    faulty.run(f"kill -KILL {MOUNT_PROCESS}")
    yield


@mishap(Impact.MOUNT)
def dead_mount(cluster: Cluster, faulty: LabMachine) -> Steps:
    """The mount's process and its watchdog are both killed."""
    faulty.run(f"kill -KILL {WATCHDOG} {MOUNT_PROCESS}")
    cluster.expect_diagnosis(faulty, "mount")
    yield
    faulty.run("systemctl restart --no-block mnt-fs3.mount")


@mishap(Impact.MOUNT)
def blocked_mount(cluster: Cluster, faulty: LabMachine) -> Steps:
    """The file system is unmounted, and a file appears in the bare directory."""
    faulty.run("umount --lazy --no-canonicalize /mnt/fs3")
    run("chattr", "-i", f"/proc/{faulty.init}/root/mnt/fs3")
    faulty.run("touch /mnt/fs3/stray; sync -f /")
    cluster.expect_diagnosis(faulty, "files there block the mount")
    yield
    faulty.run("rm /mnt/fs3/stray; systemctl restart --no-block mnt-fs3.mount")


# ---- A machine's software


@mishap(Impact.MACHINE)
def service_crash(cluster: Cluster, faulty: LabMachine) -> Steps:
    faulty.run("systemctl kill --kill-who=main --signal=KILL firefly@node")
    yield


@mishap(Impact.MACHINE)
def package_reinstall(cluster: Cluster, faulty: LabMachine) -> Steps:
    faulty.run("apt-get install -y --reinstall ./firefly_*.deb; sync -f /")
    yield


@mishap(Impact.MACHINE)
def full_disk(cluster: Cluster, faulty: LabMachine) -> Steps:
    """Another program fills the system disk."""
    faulty.run("fallocate -l $(($(df --output=avail -B1 / | tail -1) - 10000000)) junk; ! cat /dev/zero > more-junk")
    cluster.expect_progress()
    cluster.expect_diagnosis(faulty, r"\bfull\b")
    yield
    faulty.run("rm junk more-junk")


@mishap(Impact.NONE)
def wrong_ids(cluster: Cluster, faulty: LabMachine) -> Steps:
    """A user and a group have other IDs on one machine."""
    set_ids = f"usermod --uid {{}} {IDLE_USER}; groupmod --gid {{}} {GROUP}; sync -f /"
    faulty.run(set_ids.format(IDLE_UID + 100, GID + 100))
    # Only a majority shows which machine is wrong.
    if not cluster.down:
        cluster.expect_diagnosis(faulty, f"{IDLE_USER} has UID", is_degraded=False)
        cluster.expect_diagnosis(faulty, f"{GROUP} has GID", is_degraded=False)
    yield
    faulty.run(set_ids.format(IDLE_UID, GID))


@mishap(Impact.MACHINE, is_outermost=True)
def wrong_clock(cluster: Cluster, faulty: LabMachine) -> Steps:
    """The leader's clock is eight hours ahead for a while."""
    set_clock = "echo {} > /run/clock.new; mv /run/clock.new /run/clock"
    faulty.run(FAKE_CLOCK + RESTART)
    cluster.wait_until_green()
    cluster.make_leader(faulty)
    faulty.run(set_clock.format("+8h"))
    cluster.expect_progress()
    cluster.expect_diagnosis(faulty, "clock")
    yield
    faulty.run(set_clock.format("+0"))
    with cluster.collecting_problems():
        cluster.wait_until_green()
        ahead = int(cluster.observer(faulty).run(f"sync {FILES}; stat -c %Y {FILES}")) - time.time()
        assert abs(ahead) <= 600, f"after the correction, a changed directory is dated {ahead:.0f} s ahead"
    faulty.run(f"rm -r /run/systemd/system/firefly@node.service.d; {RESTART}")


@mishap(Impact.NONE, is_outermost=True)
def silent_corruption(cluster: Cluster, faulty: LabMachine) -> Steps:
    """A disk corrupts a file that nobody reads. The scrub repairs it before other mishaps take the second replica."""
    file, original = f"{FILES}/cold", "/var/tmp/cold"
    faulty.run(f"head -c 32M /dev/urandom > {original}; cp {original} {file}; sync {file}")
    corrupted = int(faulty.run(f"python3 /opt/test/corrupt.py {original} {DATA_DISK}"))
    assert corrupted > 0, f"{faulty.name} stores no block of {file}"
    # The continuous scrub would take longer than a round.
    scrub = json.loads(faulty.run("ff --json fs scrub start --rate 1GiB --wait"))
    assert scrub["chunks_bad"] == 0, f"the scrub has left corrupt chunks: {scrub}"
    repaired = int(faulty.run(f"python3 /opt/test/corrupt.py --count {original} {DATA_DISK}"))
    assert repaired == corrupted, f"the scrub has repaired {repaired} of {corrupted} blocks"
    checksum = faulty.run(f"sha256sum < {original}; rm {original}")
    yield
    wait_for_success(cluster.observer(faulty), f"test \"$(sha256sum < {file})\" = '{checksum}'")
    cluster.observer(faulty).run(f"rm {file}")


@mishap(Impact.MACHINE, is_outermost=True)
def copied_configuration(cluster: Cluster, original: LabMachine) -> Steps:
    """A new machine starts with a copy of /etc/firefly, and the original is then stopped for a while."""
    observer = cluster.observer(original)
    copy = cluster.lab.add("gpu4")
    cluster.prepare(copy)
    copy.run("base64 -d | tar -C /etc -x", stdin=original.run("tar -C /etc -c firefly | base64"))
    copy.run("systemctl enable --now firefly@node")
    cluster.expect_progress(original)
    if original.address == ADDRESSES[original.name]:
        cluster.expect_diagnosis(copy, "copy|copied")
    else:
        # The configuration may name only an address that no machine has, so the copy cannot reach the cluster.
        wait_for_success(copy, "journalctl -u firefly@node | grep 'no longer has the address'")
    original.run("systemctl stop firefly@node")
    cluster.expect_progress()
    yield
    original.run("systemctl start firefly@node")
    with cluster.collecting_problems():
        # The original returns with all its roles while the copy still runs.
        wait_for_success(observer, f"ff store status | grep -cE ' {original.address}:.* (leader|follower)' | grep -x 3")
        wait_for_success(observer, "ff status | grep -F ' 0 degraded, 0 down'")
        copy.run("ff cluster leave --force")
    cluster.lab.remove(copy)


@mishap(Impact.MACHINE, is_outermost=True, machine="gpu1")
def reinstalled_machine(cluster: Cluster, first: LabMachine) -> Steps:
    """The first machine is reinstalled, started with its old configuration, and then replaced."""
    configuration = first.run("tar -C /etc -c firefly | base64")
    cluster.lab.cut_power(first)
    first.install_system()
    first.power_on()
    cluster.prepare(first)
    first.run("base64 -d | tar -C /etc -x; systemctl enable --now firefly@node", stdin=configuration)
    cluster.expect_progress()
    cluster.expect_diagnosis(first, "empty|reinstall|lost its")
    # A second control plane would show an empty cluster.
    for machine in cluster.machines:
        for command, expected in (("ff fs ls /", "files"), ("ff job ls", cluster.workload.active[0].name)):
            if expected not in (output := machine.output(f"{command} 2>&1")):
                cluster.report(f"`{command}` on {machine.name} lacks {expected}: {output}")
    yield
    wait_for_leaders(cluster.machines[1])
    cluster.operator.follow("Replace a reinstalled machine")
    cluster.writers.start(first)


# ---- The loss of machines


def wait_for_leaders(machine: LabMachine) -> None:
    eventually("all roles have leaders", lambda: machine.output("ff store status").count(" leader") == 3)


@mishap(Impact.MACHINE)
def reboot(cluster: Cluster, machine: LabMachine) -> Steps:
    machine.power_off()
    cluster.expect_progress()
    yield
    machine.power_on()


@mishap(Impact.MACHINE)
def power_loss(cluster: Cluster, lost: LabMachine) -> Steps:
    cluster.lab.cut_power(lost)
    cluster.expect_progress()
    cluster.expect_diagnosis(lost, f"down|{UNREACHABLE}")
    yield
    lost.power_on()


def expect_failover(cluster: Cluster, lost: LabMachine, since: float) -> None:
    job = cluster.workload.active[0]

    def saves() -> list[float]:
        return [event.time for event in job.events("saved", since=since) if event.machine != lost.name]

    with cluster.collecting_problems():
        eventually(f"{job.name} saves on another machine", saves)
        print(f"    the job runs elsewhere after {saves()[0] - since:.0f} s (target: {TARGET_FAILOVER_SECONDS} s)")


@mishap(Impact.MACHINE, is_outermost=True, trainer="trainer")
def declared_off(cluster: Cluster, lost: LabMachine) -> Steps:
    """A job's machine loses power, and the operator says so."""
    started = time.monotonic()
    cluster.lab.cut_power(lost)
    with cluster.collecting_problems():
        wait_for_success(cluster.observer(), f"ff job why {cluster.workload.active[0].name} | grep -w lost", "ann")
        wait_for_success(cluster.observer(), f"ff node off {lost.name}")
        expect_failover(cluster, lost, started)
    yield
    lost.power_on()


@mishap(Impact.MACHINE, is_outermost=True, trainer="fenced")
def fenced_power_loss(cluster: Cluster, lost: LabMachine) -> Steps:
    started = time.monotonic()
    cluster.lab.cut_power(lost)
    expect_failover(cluster, lost, started)
    yield
    lost.power_on()


@mishap(Impact.MACHINE, is_outermost=True, trainer="fenced")
def fenced_partition(cluster: Cluster, lost: LabMachine) -> Steps:
    """A cable is pulled. When it is back, the old attempt is still waiting to write."""
    run("ip", "link", "set", lost.name, "down")
    expect_failover(cluster, lost, time.monotonic())
    yield
    run("ip", "link", "set", lost.name, "up")


@mishap(Impact.REBOOT_OF_ALL)
def power_cut(cluster: Cluster, _: LabMachine) -> Steps:
    """All machines lose power. The last boots first and alone, and the first stays off until the others work."""
    first, second, third = cluster.machines
    cluster.lab.cut_power(first, second, third)
    third.power_on()
    cluster.expect_line(third, first, f"quorum|{UNREACHABLE}")
    second.power_on()
    with cluster.collecting_problems():
        wait_for_leaders(second)
    cluster.expect_line(second, first, f"down|{UNREACHABLE}")
    yield
    first.power_on()


def planned_stop(cluster: Cluster, machine: LabMachine, command: str | None) -> Steps:
    """A job must complete the save that it begins at SIGTERM."""
    job, started = cluster.workload.active[0], time.monotonic()
    with cluster.collecting_problems():
        job.wait_for_checkpoints()
        started = time.monotonic()
        if command:
            machine.run(command)
    with ThreadPoolExecutor() as pool:
        list(pool.map(LabMachine.power_off, cluster.machines))
    if not job.events("terminated", since=started):
        cluster.report(f"{job.name} could not save its checkpoint at SIGTERM")
    yield
    for each in [machine, *cluster.others(machine)]:
        each.power_on()


@mishap(Impact.REBOOT_OF_ALL, trainer="saver")
def poweroff_of_all(cluster: Cluster, machine: LabMachine) -> Steps:
    """A UPS shuts all machines down at once."""
    return planned_stop(cluster, machine, None)


@mishap(Impact.REBOOT_OF_ALL, trainer="saver")
def cluster_stop(cluster: Cluster, machine: LabMachine) -> Steps:
    return planned_stop(cluster, machine, "ff cluster stop")
