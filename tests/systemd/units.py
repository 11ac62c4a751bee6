"""The Debian package and its units on a machine booted by systemd-nspawn. run.sh prepares the root directory."""

import os
import platform
import resource
import subprocess
import sys
from pathlib import Path

from harness import TIMEOUT_SECONDS, attempt, eventually, run, run_tests

NODE = "firefly@127.0.0.1.service"
MOUNT_POINT = "/my data"
MOUNT_UNIT = r"'my\x20data.mount'"
FSTAB = rf"/etc/firefly /my\040data fs3 _netdev,nofail,x-systemd.mount-timeout=0,x-systemd.after={NODE} 0 0"
BOOTED = ("running", "degraded")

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


class Machine:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.console = root.parent / "console.log"
        # It keeps the journal across reboots.
        (root / "var/log/journal").mkdir(exist_ok=True)
        self.boot()

    def boot(self) -> None:
        # Raising a limit needs a capability that root may lack.
        limits = {"NOFILE": resource.RLIMIT_NOFILE, "MEMLOCK": resource.RLIMIT_MEMLOCK}
        hard_limits = {name: resource.getrlimit(limit)[1] for name, limit in limits.items()}
        command = [
            *[f"{self.root}/usr/bin/systemd-nspawn", "--quiet", "--boot", f"--directory={self.root}"],
            *["--register=no", "--keep-unit", "--resolv-conf=off", "--timezone=off", "--link-journal=no"],
            *["--console=passive", "--bind=/dev/fuse", "--capability=CAP_IPC_LOCK"],
            "--system-call-filter=io_uring_setup io_uring_enter io_uring_register",
            *[f"--rlimit={name}={'infinity' if value < 0 else value}" for name, value in hard_limits.items()],
        ]
        environment = {
            "LD_LIBRARY_PATH": f"{self.root}/usr/lib/{platform.machine()}-linux-gnu/systemd",
            # With cgroup v1, systemd in a container does not notice that a unit's processes have exited.
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1",
        }
        with open(self.console, "wb") as console:
            self.nspawn = subprocess.Popen(
                command, env=os.environ | environment, stdin=subprocess.DEVNULL, stdout=console, stderr=console
            )
        eventually("systemd runs", self.find_init)
        eventually("the machine has booted", lambda: self.output("systemctl is-system-running") in BOOTED)

    def find_init(self) -> bool:
        assert self.nspawn.poll() is None, f"systemd-nspawn has exited:\n{self.console.read_text()}"
        for status in Path("/proc").glob("[0-9]*/status"):
            try:
                lines = status.read_text().splitlines()
            except OSError:
                continue
            if "Name:\tsystemd" in lines and f"PPid:\t{self.nspawn.pid}" in lines:
                self.init = status.parent.name
                return True
        return False

    def power_off(self) -> None:
        # The command may be killed before it returns.
        self.succeeds("systemctl poweroff")
        self.nspawn.wait(2 * TIMEOUT_SECONDS)

    def shell(self, script: str) -> list[str]:
        clean = ["env", "-i", "PATH=/usr/sbin:/usr/bin", "HOME=/root"]
        return ["nsenter", "--all", f"--target={self.init}", *clean, "sh", "-ec", script]

    def run(self, script: str, stdin: str = "") -> str:
        return run(*self.shell(script), stdin=stdin)

    def output(self, script: str) -> str:
        return attempt(*self.shell(script)).stdout.strip()

    def succeeds(self, script: str) -> bool:
        return attempt(*self.shell(script)).returncode == 0

    def job_starts(self) -> list[str]:
        """The process ID of each attempt of the job."""
        return self.output(f"cat '{MOUNT_POINT}/starts'").split()


def the_package_installs_and_starts_a_cluster(machine: Machine) -> None:
    machine.run("dpkg -i /root/firefly.deb; ff init /etc/firefly 127.0.0.1")
    machine.run(f"systemctl enable --now {NODE}; ff status --wait")
    assert machine.run(f"systemd-analyze verify --man=no {NODE} firefly-server@second.service 2>&1") == ""


def fstab_mounts_the_file_system(machine: Machine) -> None:
    machine.run("cat >> /etc/fstab", stdin=FSTAB + "\n")
    machine.run(f"systemctl daemon-reload; systemctl start {MOUNT_UNIT}")
    assert machine.run(f"findmnt -no SOURCE '{MOUNT_POINT}'").startswith("fs3:")
    machine.run(f"head -c 5M /dev/urandom > '{MOUNT_POINT}/file'; sha256sum '{MOUNT_POINT}/file' > /root/checksum")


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
    machine.run(f"cd '{MOUNT_POINT}'; ff job submit --name trainer --grace 30 -- sh /root/job.sh")
    eventually("the job runs", machine.job_starts)
    node_process = machine.run(f"systemctl show --value -p MainPID {NODE}")
    machine.run("dpkg -i /root/firefly.deb; ff status --wait; ff fs remount; sha256sum -c /root/checksum")
    assert machine.run(f"systemctl show --value -p MainPID {NODE}") != node_process, "the node was not restarted"
    [rank] = machine.job_starts()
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
    eventually("the job runs again", lambda: len(machine.job_starts()) > 1)
    assert len(machine.job_starts()) == 2, "the job was restarted during the shutdown"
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


def a_purge_stops_everything_and_keeps_the_data(machine: Machine) -> None:
    machine.run("dpkg --purge firefly")
    machine.run(f"umount '{MOUNT_POINT}'")
    assert machine.run("systemctl list-units --no-legend 'firefly*'") == ""
    eventually("all processes have exited", lambda: not machine.succeeds("pgrep -x 'ff|exe'"))
    assert machine.run("find /etc/systemd/system /usr -name 'firefly*' -o -name mount.fs3") == ""
    machine.run("test -s /etc/firefly/secret; test -d /var/lib/firefly/meta")


def main() -> None:
    machine = Machine(Path(sys.argv[1]))
    tests = [
        the_package_installs_and_starts_a_cluster,
        fstab_mounts_the_file_system,
        mounting_waits_for_a_busy_manager,
        a_job_survives_a_package_upgrade,
        a_logout_keeps_shared_memory,
        a_shutdown_stops_jobs_before_mounts_and_servers,
        a_reboot_restores_the_mount_and_the_job,
        a_sandboxed_server_leaves_the_files_of_root_alone,
        a_sandboxed_server_starts_after_the_rdma_driver,
        a_purge_stops_everything_and_keeps_the_data,
    ]
    run_tests(machine, tests, lambda: machine.output("journalctl --lines=30 --output=cat"))


if __name__ == "__main__":
    main()
