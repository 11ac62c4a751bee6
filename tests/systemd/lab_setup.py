"""docs/lab-setup.md, followed to the letter on three machines and a laptop. run.sh prepares the arguments."""

import re
import sys
from pathlib import Path

from guide import CLUSTER, PAGE, Operator, read_ports, read_steps
from harness import eventually, run_tests
from lab import Lab, LabMachine

SUBNETS = {"10.0.0.0/24": "cluster", "10.0.1.0/24": "users"}
TARGET_SECONDS = 60


def the_firewall_opens_exactly_the_ports_of_the_table(operator: Operator) -> None:
    operator.follow("Prepare the machines")
    operator.follow("Firewall")
    status = operator.lab.machines["gpu1"].run("ufw status verbose")
    assert "deny (incoming)" in status, status
    opened = {
        (SUBNETS.get(source, source), protocol, port)
        for spans, protocol, source in re.findall(r"^(\S+)/(\w+) +ALLOW IN +(\S+)", status, re.MULTILINE)
        for span in spans.split(",")
        for port in range(int(span.split(":")[0]), int(span.split(":")[-1]) + 1)
    }
    difference = opened ^ (read_ports(PAGE.read_text()) | {("Anywhere", "tcp", 22)})
    assert not difference, sorted(difference)[:10]


def three_commands_set_up_a_replicated_cluster(operator: Operator) -> None:
    operator.follow("Create the cluster")
    seconds = operator.seconds["Create the cluster"]
    terms = " + ".join(f"{each:.1f}" for each in seconds)
    print(f"the three commands took {terms} = {sum(seconds):.1f} s (target: under {TARGET_SECONDS} s)")
    for name in CLUSTER:
        machine = operator.lab.machines[name]
        machine.run("systemctl is-enabled firefly@node; systemctl is-active firefly@node mnt-fs3.mount")
        assert machine.run("findmnt -no SOURCE /mnt/fs3").startswith("fs3:")
    members = operator.lab.machines["gpu3"].run("ff store status")
    assert (members.count(" leader"), members.count(" follower")) == (3, 6), members


def the_cluster_is_healthy(operator: Operator) -> None:
    operator.follow("Check the cluster")


def a_user_runs_collectives_and_srun(operator: Operator) -> None:
    operator.follow("Add users")
    output = operator.follow("Run a first job")
    assert re.search(r"Out of bounds values +: 0 OK", output), output
    assert sorted(output.split()[-3:]) == CLUSTER, output
    assert operator.lab.machines["gpu2"].run("stat -c %U /mnt/fs3/ann/hosts.txt") == "ann"
    assert "no tokens" in operator.lab.machines["gpu1"].run("ff token ls")
    for name in CLUSTER:
        operator.lab.machines[name].run("ff status; ff fs cat fs3://ann/hosts.txt; sacct; scontrol show nodes", "ann")


def a_user_works_from_a_laptop(operator: Operator) -> None:
    laptop = operator.lab.add("laptop")
    # Her ID on the laptop differs from that in the cluster.
    laptop.run("useradd --create-home ann")
    assert "hello from gpu" in operator.follow("Work from a laptop")
    assert operator.lab.machines["gpu3"].run("stat -c %U /mnt/fs3/ann/hello.sh") == "ann"


def the_backups_have_files_and_secret(operator: Operator) -> None:
    operator.follow("Snapshots")
    operator.follow("Backups")
    machine = operator.lab.machines["gpu1"]
    machine.run("ff backup restore /ann/hosts.txt --to /ann/restored.txt")
    machine.run("cd /mnt/fs3/ann; cmp hosts.txt restored.txt")
    machine.run('grep -qF "$(cat /etc/firefly/secret)" /root/firefly-recovery.toml')


def dropped_packets(machine: LabMachine) -> int:
    """Only packets that no rule has accepted reach this chain of ufw."""
    return int(machine.run("iptables -nvxL INPUT | grep ufw-reject-input").split()[0])


def the_firewall_has_dropped_nothing_and_is_effective(operator: Operator) -> None:
    machines = operator.lab.machines
    # The negative control is the laptop's connection to a port that is open only to the cluster.
    connect = "timeout 2 bash -c 'exec 3<> /dev/tcp/gpu1/7404'"
    assert [dropped_packets(machines[name]) for name in CLUSTER] == [0, 0, 0]
    assert machines["gpu2"].succeeds(connect) and not machines["laptop"].succeeds(connect)
    assert dropped_packets(machines["gpu1"]) > 0


def the_first_machine_reboots(operator: Operator) -> None:
    first, laptop = operator.lab.machines["gpu1"], operator.lab.machines["laptop"]
    first.power_off()
    assert "hello from gpu" in laptop.run("ff run --workdir /mnt/fs3/ann -- sh hello.sh", "ann")
    first.power_on()
    eventually("the file system is mounted", lambda: first.succeeds("systemctl is-active mnt-fs3.mount"))
    eventually("the status is green", lambda: first.succeeds("ff status --check"))
    assert "Status: active" in first.run("ufw status")
    assert first.run("systemctl --failed --no-legend") == ""
    assert sorted(first.run("cd /mnt/fs3/ann; srun --nodes 3 hostname", "ann").split()) == CLUSTER


def the_recovery_test_runs_the_remaining_commands(operator: Operator) -> None:
    sections = {step.section for step in read_steps(PAGE.read_text())}
    assert sections - set(operator.seconds) == {"Stop the cluster"}


def main() -> None:
    lab = Lab(Path(sys.argv[1]), Path(sys.argv[2]))
    for name in CLUSTER:
        lab.add(name)
    tests = [
        the_firewall_opens_exactly_the_ports_of_the_table,
        three_commands_set_up_a_replicated_cluster,
        the_cluster_is_healthy,
        a_user_runs_collectives_and_srun,
        a_user_works_from_a_laptop,
        the_backups_have_files_and_secret,
        the_firewall_has_dropped_nothing_and_is_effective,
        the_first_machine_reboots,
        the_recovery_test_runs_the_remaining_commands,
    ]
    run_tests(Operator(lab), tests, lab.diagnose)


if __name__ == "__main__":
    main()
