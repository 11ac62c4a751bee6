"""The packages and their units on a machine booted by systemd-nspawn. run.sh prepares the root directory."""

import sys
from pathlib import Path

from harness import eventually, run_tests
from nspawn import Machine

NODE = "firefly@127.0.0.1.service"
MOUNT_POINT = "/my data"
MOUNT_UNIT = r"'my\x20data.mount'"
FSTAB = rf"/etc/firefly /my\040data fs3 _netdev,nofail,x-systemd.mount-timeout=0,x-systemd.after={NODE} 0 0"

# Like a trainer, it needs time and the file system to save a checkpoint after SIGTERM.
JOB = """\
trap 'trap "" TERM; sleep 3; echo saved > checkpoint && sync checkpoint; exit 0' TERM
echo $$ >> starts
while :; do sleep 1 & wait; done
"""

SECOND_SERVER = """\
secret_file = "/etc/firefly/secret"
[storage]
node_id = 4
data_dir = "/var/lib/firefly/second"
listen = "127.0.0.1:7404"
manager = "127.0.0.1:7400"
"""


def job_starts(machine: Machine) -> list[str]:
    """The process ID of each attempt of the job."""
    return machine.output(f"cat '{MOUNT_POINT}/starts'").split()


def the_package_installs_and_starts_a_cluster(machine: Machine) -> None:
    machine.run("dpkg -i /root/firefly.deb; ff init /etc/firefly 127.0.0.1")
    machine.run(f"systemctl enable --now {NODE}; ff status --wait")
    assert machine.run(f"systemd-analyze verify --man=no {NODE} firefly-server@second.service 2>&1") == ""


def fstab_mounts_the_file_system(machine: Machine) -> None:
    machine.run("cat >> /etc/fstab", stdin=FSTAB + "\n")
    machine.run(f"systemctl daemon-reload; systemctl start {MOUNT_UNIT}")
    assert machine.run(f"findmnt -no SOURCE '{MOUNT_POINT}'").startswith("fs3:")
    machine.run(f"head -c 5M /dev/urandom > '{MOUNT_POINT}/file'; sha256sum '{MOUNT_POINT}/file' > /root/checksum")


def a_killed_mount_comes_back_in_its_unit(machine: Machine) -> None:
    process = "$(pgrep --full '[f]s mount --foreground')"
    machine.run(f"sync '{MOUNT_POINT}/file' '{MOUNT_POINT}'; kill -KILL {process}")
    eventually("the mount is back", lambda: machine.succeeds(f"stat --file-system '{MOUNT_POINT}'"))
    machine.run(f"systemctl is-active {MOUNT_UNIT}; grep -F {MOUNT_UNIT} /proc/{process}/cgroup")
    machine.run("sha256sum -c /root/checksum")


def mounting_waits_for_a_busy_manager(machine: Machine) -> None:
    send = f"systemctl kill --kill-who=main {NODE} --signal"
    # Other commands give up sooner. So the manager resumes only after one of them has.
    machine.run(f"""
        {send} STOP
        ff fs mount /mnt & mounting=$!
        ff fs node ls || true
        sleep 2
        {send} CONT
        wait $mounting
        ff fs umount /mnt
    """)
    machine.run("ff status --wait")


def a_job_survives_a_package_upgrade(machine: Machine) -> None:
    machine.run("cat > /root/job.sh", stdin=JOB)
    machine.run(f"cd '{MOUNT_POINT}'; ff job submit --name trainer --grace 30s -- sh /root/job.sh")
    eventually("the job runs", lambda: job_starts(machine))
    node_process = machine.run(f"systemctl show --value -p MainPID {NODE}")
    machine.run("dpkg -i /root/firefly.deb; ff status --wait; ff fs remount; sha256sum -c /root/checksum")
    assert machine.run(f"systemctl show --value -p MainPID {NODE}") != node_process, "the node was not restarted"
    [rank] = job_starts(machine)
    machine.run(f"kill -0 {rank}; test ! -e '{MOUNT_POINT}/checkpoint'; systemctl is-active {MOUNT_UNIT}")


def a_logout_keeps_shared_memory(machine: Machine) -> None:
    def file_survives_logout() -> bool:
        # The session must be complete before it ends, or logind does not clean up after it.
        session = "touch /dev/shm/checkpoint; loginctl show-user ann"
        machine.run(f"systemd-run --wait --uid ann -p PAMName=login sh -c '{session}'")
        # logind keeps a user for 10 s after the last session, and removes the files when it drops the user.
        eventually("logind has dropped the user", lambda: not machine.succeeds("loginctl show-user ann"))
        return machine.succeeds("test -e /dev/shm/checkpoint")

    machine.run("useradd --create-home ann")
    assert file_survives_logout()
    # The negative control: an empty file of the same name overrides the package's.
    machine.run("install -D /dev/null /etc/systemd/logind.conf.d/firefly.conf; systemctl restart systemd-logind")
    assert not file_survives_logout()


def a_shutdown_stops_jobs_before_mounts_and_servers(machine: Machine) -> None:
    machine.power_off()
    machine.boot()
    journal = machine.run("journalctl --boot=-1 --output=cat")
    assert "target is busy" not in journal and "Failed unmounting" not in journal, journal[-4000:]
    assert "Unmounted " + MOUNT_UNIT.strip("'") in journal, journal[-4000:]
    eventually("the file system is mounted", lambda: machine.succeeds(f"systemctl is-active {MOUNT_UNIT}"))
    assert machine.run(f"cat '{MOUNT_POINT}/checkpoint'") == "saved"


def a_reboot_restores_the_mount_and_the_job(machine: Machine) -> None:
    machine.run(f"ff status --wait; systemctl is-active {MOUNT_UNIT}; sha256sum -c /root/checksum")
    eventually("the job runs again", lambda: len(job_starts(machine)) > 1)
    assert len(job_starts(machine)) == 2, "the job was restarted during the shutdown"
    assert "firefly" not in machine.run("systemctl --failed --no-legend")


def a_sandboxed_server_leaves_the_files_of_root_alone(machine: Machine) -> None:
    unit = "firefly-server@second.service"
    machine.run("cd /etc/firefly; { grep ^cluster_id cluster.toml; cat; } > second.toml", stdin=SECOND_SERVER)
    machine.run("chgrp firefly /etc/firefly/secret; chmod 640 /etc/firefly/secret; ff fs node add 4")
    machine.run(f"systemctl enable --now {unit}")
    eventually("the server has its directory", lambda: machine.output("ls -A /var/lib/firefly/second"))
    machine.run(f"ff status --wait; systemctl is-active {unit}")
    assert machine.run(f"systemctl show --value -p NRestarts {unit}") == "0"
    assert machine.run("stat -c %U /var/lib/firefly/second") == "firefly"
    assert machine.output("find /var/lib/firefly -name second -prune -o -user firefly -print") == ""
    assert not machine.succeeds("runuser -u firefly -- mv /var/lib/firefly/agent /var/lib/firefly/moved")
    # Ranks of all users have their status files in the agent's directory.
    machine.run("runuser -u ann -- test -x /var/lib/firefly/agent/ranks")


def a_sandboxed_server_starts_after_the_rdma_driver(machine: Machine) -> None:
    for dependency in ["Wants", "After"]:
        units = machine.run(f"systemctl show --value -p {dependency} firefly-server@second.service").split()
        assert "modprobe@ib_uverbs.service" in units, units


def assert_is_removed(machine: Machine) -> None:
    assert machine.output("grep fs3 /etc/fstab /proc/mounts") == ""
    assert machine.run("systemctl list-units --no-legend 'firefly*'") == ""
    eventually("all processes have exited", lambda: not machine.succeeds("pgrep -x 'ff|exe|fs3-watchdog'"))
    assert machine.run("find /etc/systemd/system /etc/logrotate.d /usr -name 'firefly*' -o -name mount.fs3") == ""
    machine.run("test -s /etc/firefly/secret; test -d /var/lib/firefly/meta")


def assert_is_restored(machine: Machine) -> None:
    for unit in [NODE, "firefly-server@second"]:
        machine.run(f"systemctl is-enabled {unit}; systemctl is-active {unit}")
    assert machine.run("grep fs3 /etc/fstab") == FSTAB
    eventually("the file system is mounted", lambda: machine.succeeds(f"systemctl is-active {MOUNT_UNIT}"))
    machine.run("ff status --wait; sha256sum -c /root/checksum; grep mount.log /etc/logrotate.d/firefly-mount")


def an_installation_undoes_a_removal(machine: Machine) -> None:
    machine.run("dpkg --remove firefly")
    assert_is_removed(machine)
    machine.run("dpkg -i /root/firefly.deb")
    assert_is_restored(machine)


def a_purge_stops_everything_and_keeps_the_data(machine: Machine) -> None:
    machine.run("dpkg --purge firefly")
    assert_is_removed(machine)


def the_archive_takes_over_the_cluster_and_is_removed_again(machine: Machine) -> None:
    install = "/root/firefly-*-linux-*/install.sh"
    machine.run(f"tar -C /root -xf /root/firefly.tar.gz; {install}")
    assert_is_restored(machine)
    assert MOUNT_UNIT.strip("'") in machine.run("cat /run/systemd/generator/firefly-jobs.service.d/mounts.conf")
    node_process = machine.run(f"systemctl show --value -p MainPID {NODE}")
    machine.run(f"{install}; ff status --wait; sha256sum -c /root/checksum")
    assert machine.run(f"systemctl show --value -p MainPID {NODE}") != node_process, "the node was not restarted"
    machine.run("/usr/local/lib/firefly/uninstall.sh")
    assert_is_removed(machine)


def main() -> None:
    machine = Machine(Path(sys.argv[1]))
    machine.boot()
    tests = [
        the_package_installs_and_starts_a_cluster,
        fstab_mounts_the_file_system,
        a_killed_mount_comes_back_in_its_unit,
        mounting_waits_for_a_busy_manager,
        a_job_survives_a_package_upgrade,
        a_logout_keeps_shared_memory,
        a_shutdown_stops_jobs_before_mounts_and_servers,
        a_reboot_restores_the_mount_and_the_job,
        a_sandboxed_server_leaves_the_files_of_root_alone,
        a_sandboxed_server_starts_after_the_rdma_driver,
        an_installation_undoes_a_removal,
        a_purge_stops_everything_and_keeps_the_data,
        the_archive_takes_over_the_cluster_and_is_removed_again,
    ]
    run_tests(machine, tests, lambda: machine.output("journalctl --lines=30 --output=cat"))


if __name__ == "__main__":
    main()
