"""Planned stops, and each procedure of docs/recovery.md as printed. run.sh prepares the arguments."""

import json
import sys
from pathlib import Path

from guide import CLUSTER, JOIN_COMMAND, RECOVERY_PAGE, Operator, read_steps
from harness import eventually, run_tests
from lab import DATA_DISK, NFS, RECORDS, Lab, LabMachine, make_disk

# Its save outlasts the time for which servers wait for another machine's shutdown to begin.
TRAINER = f"""\
trap 'trap "" TERM; sleep 20; head -c 1M /dev/zero >> checkpoint; exit 143' TERM
hostname >> {RECORDS}/starts
while :; do sleep 1 & wait; done
"""


def machines(operator: Operator) -> list[LabMachine]:
    return [operator.lab.machines[name] for name in CLUSTER]


def reinstall(operator: Operator, *lost: LabMachine, keeps_disks: bool = True) -> None:
    operator.lab.cut_power(*(machine for machine in lost if machine.is_on()))
    for machine in lost:
        machine.install_system()
        if not keeps_disks:
            (machine.directory / "data.img").unlink()
            make_disk(machine.directory / "data.img")
        machine.power_on()
        operator.follow("Prepare the machines", only_on=machine)


def join(inviter: LabMachine, machine: LabMachine) -> str:
    [command] = JOIN_COMMAND.findall(inviter.run("ff cluster invite"))
    return machine.run(f"{command} --disks {DATA_DISK}")


def assert_members(machine: LabMachine, names: list[str]) -> None:
    """The registry and all three groups must agree."""
    listed = json.loads(machine.run("ff --json cluster ls"))["machines"]
    assert sorted(each["name"] for each in listed if each["is_member"]) == names, listed
    groups = json.loads(machine.run("ff --json store status"))
    addresses = sorted(each["address"].split(":")[0] for each in groups if each["state"] != "waits")
    assert addresses == sorted(3 * [machine.lab.machines[name].address for name in names]), groups


def assert_is_healthy(machine: LabMachine, members: list[str] = CLUSTER) -> None:
    eventually("the status is green", lambda: machine.succeeds("ff status --check"))
    assert_members(machine, members)
    machine.run(f"cd /mnt/fs3/ann/results; ff run -- md5sum --quiet -c {RECORDS}/sums")


def two_machines_are_told_what_a_reboot_does(operator: Operator) -> None:
    first, second, _ = machines(operator)
    operator.follow("Prepare the machines")
    first.run(f"ff cluster create --disks {DATA_DISK} --backup {NFS}")
    assert "the whole cluster waits" in join(first, second)
    first.run("mkdir -p /mnt/fs3/ann/results; cd /mnt/fs3/ann/results; head -c 4M /dev/urandom | split -b 100K")
    first.run(f"cd /mnt/fs3/ann/results; sync * .; md5sum * > {RECORDS}/sums; ff status --wait")
    eventually("the status warns", lambda: "need each other" in first.output("ff status"))
    second.power_off()
    second.power_on()
    assert_is_healthy(first, ["gpu1", "gpu2"])


def the_first_of_two_machines_is_lost(operator: Operator) -> None:
    first, second, _ = machines(operator)
    reinstall(operator, first)
    second.run("systemctl stop firefly@node; ff store recover /etc/firefly/node.toml --yes")
    second.run("systemctl start firefly@node")
    operator.follow("Replace a reinstalled machine")
    assert_is_healthy(first, ["gpu1", "gpu2"])


def both_members_are_lost(operator: Operator) -> None:
    first, second, third = machines(operator)
    reinstall(operator, first)
    second.run("systemctl stop firefly@node; cd /var/lib/firefly; rm -r manager meta scheduler")
    operator.follow("Restore the control plane")
    eventually("the control plane serves", lambda: second.succeeds("ff store status; ff cluster ls"))
    assert_members(second, ["gpu2"])
    operator.follow("Replace a reinstalled machine")
    join(first, third)
    assert_is_healthy(first)


def a_file_is_lost(operator: Operator) -> None:
    operator.follow("Backups")
    operator.follow("Restore a file")
    machines(operator)[0].run("cd /mnt/fs3/ann; diff -r results results-old; rm -r results-old")


def planned_stops_keep_the_last_checkpoint(operator: Operator) -> None:
    first = machines(operator)[0]

    def await_start(number: int) -> str:
        eventually("the job runs", lambda: len(first.output(f"cat {RECORDS}/starts").split()) == number)
        eventually("the status is green", lambda: first.succeeds("ff status --check"))
        assert int(first.run("stat -c %s /mnt/fs3/checkpoint")) == (number - 1) << 20
        return first.run(f"tail -n 1 {RECORDS}/starts")

    first.run("cd /mnt/fs3; touch checkpoint; cat > train.sh", stdin=TRAINER)
    first.run("cd /mnt/fs3; ff run -d --name trainer --grace 90s -- sh train.sh")
    await_start(1)
    stop, start = (step for step in operator.steps if step.section == "Stop the cluster")
    operator.run(stop, first)
    for machine in machines(operator):
        assert machine.output("pgrep -af '[f]f (serve|shim|fs mount)'; grep fs3 /proc/mounts") == ""
    for machine in machines(operator):
        operator.run(start, machine)
    busy = await_start(2)
    for machine in sorted(machines(operator), key=lambda each: each.name == busy):
        machine.succeeds("systemctl poweroff")
    for machine in machines(operator):
        machine.release()
    for machine in machines(operator):
        machine.power_on()
    await_start(3)
    first.run("ff job stop trainer")


def a_purge_is_undone_by_an_installation(operator: Operator) -> None:
    second = machines(operator)[1]
    assert "fstab" in second.run("apt-get purge -y firefly; test ! -e /mnt/fs3")
    operator.follow("Prepare the machines", only_on=second)
    assert_is_healthy(second)
    assert "systemctl enable firefly@node" in second.output("systemctl disable firefly@node; ff doctor")
    second.run("systemctl enable firefly@node")


def the_registry_follows_store_commands(operator: Operator) -> None:
    first, _, third = machines(operator)
    listed = json.loads(first.run("ff --json cluster ls"))["machines"]
    [member] = (each["member"] for each in listed if each["name"] == third.name)
    third.run("systemctl stop firefly@node")
    first.run(f"for role in meta scheduler manager; do ff store remove $role {member}; done")
    assert_members(first, ["gpu1", "gpu2"])
    third.run("systemctl start firefly@node; ff store add")
    assert_is_healthy(first)


def a_member_is_stopped_and_loses_its_data(operator: Operator) -> None:
    first, _, third = machines(operator)
    third.run("systemctl stop firefly@node")
    eventually("the disk is down", lambda: "disks: 2 of 3" in first.output("ff status"))
    report = first.output("ff doctor")
    third.run("rm -r /var/lib/firefly/meta; systemctl start firefly@node")
    operator.follow("Reset a member")
    assert_is_healthy(third)
    assert report.count("error: ") == 1 and "systemctl start firefly@node" in report, report


def a_disk_and_then_its_machine_are_lost(operator: Operator) -> None:
    first, _, third = machines(operator)
    third.run(f"sed -i 's|^/dev/sdb.*|none {DATA_DISK} tmpfs size=40G|' /etc/fstab")
    operator.follow("Replace a data disk")
    eventually("the new disk is in use", lambda: third.succeeds(f"test -s {DATA_DISK}/disk; ff status --wait"))
    assert_is_healthy(third)
    third.power_off()
    reinstall(operator, third, keeps_disks=False)
    eventually("the node is lost", lambda: "lost" in first.output("ff node ls"))
    operator.follow("Remove a lost machine")
    assert_is_healthy(first, ["gpu1", "gpu2"])
    # The cluster keeps two replicas, so that the next test loses data.
    join(first, third)
    first.run("ff fs rebalance --wait")


def two_of_three_machines_are_lost_with_their_disks(operator: Operator) -> None:
    first, second, third = machines(operator)
    # Earlier tests have created files since the last backup.
    first.run("ff backup schedule run")
    reinstall(operator, second, third, keeps_disks=False)
    operator.follow("Recover from quorum loss")
    assert_members(first, CLUSTER)
    assert "docs/recovery.md" in first.output("ff status")
    assert "restored" in operator.follow("Repair damaged files")
    assert_is_healthy(third)


def everything_is_lost(operator: Operator) -> None:
    first = machines(operator)[0]
    recovery_file = first.run("cat firefly-recovery.toml")
    reinstall(operator, *machines(operator), keeps_disks=False)
    first.run("umask 077; cat > firefly-recovery.toml", stdin=recovery_file)
    operator.follow("Recover from total loss")
    assert_is_healthy(first)


def the_metadata_and_their_backup_are_lost(operator: Operator) -> None:
    first = machines(operator)[0]
    first.run(f"ff cluster stop; rm -r {NFS}/*/meta/*")
    for machine in machines(operator):
        machine.run("rm -r /var/lib/firefly/meta; systemctl start firefly@node remote-fs.target")
    first.run("ff status --wait || true")
    operator.follow("Salvage files")
    assert_members(first, CLUSTER)
    salvaged = first.run("ff fs get -r /lost+found salvaged; find salvaged -type f -exec md5sum {} +")
    assert all(line.split()[0] in salvaged for line in first.run(f"cat {RECORDS}/sums").splitlines())


def every_procedure_has_run(operator: Operator) -> None:
    assert {step.section for step in read_steps(RECOVERY_PAGE.read_text())} <= set(operator.seconds)


def main() -> None:
    lab = Lab(Path(sys.argv[1]), Path(sys.argv[2]))
    for name in CLUSTER:
        lab.add(name)
    tests = [
        two_machines_are_told_what_a_reboot_does,
        the_first_of_two_machines_is_lost,
        both_members_are_lost,
        a_file_is_lost,
        planned_stops_keep_the_last_checkpoint,
        a_purge_is_undone_by_an_installation,
        the_registry_follows_store_commands,
        a_member_is_stopped_and_loses_its_data,
        a_disk_and_then_its_machine_are_lost,
        two_of_three_machines_are_lost_with_their_disks,
        everything_is_lost,
        the_metadata_and_their_backup_are_lost,
        every_procedure_has_run,
    ]
    run_tests(Operator(lab), tests, lab.diagnose)


if __name__ == "__main__":
    main()
