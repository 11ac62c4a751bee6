"""A lab of machines on one switch. Each has its own systemd, network adapter, machine ID, system disk and data disk."""

import fcntl
import os
import shutil
import signal
import struct
import threading
import uuid
from pathlib import Path

from harness import TIMEOUT_SECONDS, eventually, run
from nspawn import Machine

# Sparse files. Only what the machines write takes memory.
DISK_SIZE = "40G"
MAX_MEMORY = "8G"
DATA_DISK = "/mnt/disk1"
# One directory for all machines, in place of an NFS server.
NFS = "/mnt/nfs"
# The same, for the test's own records. No mishap affects it.
RECORDS = "/records"
MTU = 9000
# The laptop is outside the cluster's subnet, which the firewall treats differently.
ADDRESSES = {"gpu1": "10.0.0.1", "gpu2": "10.0.0.2", "gpu3": "10.0.0.3", "gpu4": "10.0.0.4", "laptop": "10.0.1.50"}

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2

# It runs in a mount namespace of its own, so the disks are unmounted when the machine stops.
PREPARE = """
cd {directory}
mount -o loop,discard system.img root
mount -o loop,discard data.img root{data_disk}
for hierarchy in $(findmnt -t cgroup,cgroup2 -no TARGET | grep -E '/(systemd|unified|cgroup)$'); do
    mkdir "$hierarchy/{cgroup}"
    echo $$ > "$hierarchy/{cgroup}/cgroup.procs"
done
exec "$@"
"""


def make_disk(image: Path, *options: str | Path) -> None:
    run("mkfs.ext4", "-q", "-m0", "-T", "largefile", "-J", "size=16", *options, image, DISK_SIZE)


class LabMachine(Machine):
    def __init__(self, lab: "Lab", name: str) -> None:
        self.lab, self.name, self.address = lab, name, ADDRESSES[name]
        self.directory = lab.directory / name
        super().__init__(self.directory / "root")
        # Commands of other threads hold it. A shutdown would wait for minutes for a process that entered from outside.
        self.shutdown_lock = threading.Lock()
        self.root.mkdir(parents=True)
        make_disk(self.directory / "data.img")
        self.install_system()

    def install_system(self) -> None:
        """A new operating system, with the package in root's home directory. The data disk is kept."""
        image = self.directory / "system.img"
        image.unlink(missing_ok=True)
        run("cp", "--sparse=always", self.lab.system_image, image)
        run("mount", "-o", "loop", image, self.root)
        (self.root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/hosts").write_text(self.lab.hosts_file(self.name))
        run("umount", self.root)
        self.wait_for_disks()

    def power_on(self) -> None:
        """Returns before the boot has finished, which may need other machines."""
        number = list(ADDRESSES).index(self.name) + 1
        commands = f"""
            ip netns add {self.name}
            ip link add {self.name} mtu {MTU} type veth peer eth0 mtu {MTU} netns {self.name}
            ip link set {self.name} master switch up
            ip -n {self.name} link set lo up
            ip -n {self.name} link set eth0 address 00:16:3e:00:00:0{number} up
        """
        run("sh", "-ec", commands)
        self.set_address(self.address)
        self.cgroup = f"{self.name}-{uuid.uuid4().hex}"
        prepare = PREPARE.format(directory=self.directory, data_disk=DATA_DISK, cgroup=self.cgroup)
        options = [
            f"--machine={self.name}",
            f"--network-namespace-path=/run/netns/{self.name}",
            "--capability=CAP_NET_ADMIN",
            f"--bind={self.lab.nfs}:{NFS}",
            f"--bind={self.lab.records}:{RECORDS}",
            f"--bind-ro={self.lab.package}:/root/{self.lab.package.name}",
            f"--bind-ro={Path(__file__).resolve().parent / 'guest'}:/opt/test",
            *[f"--bind-ro={source}:{target}" for target, source in self.lab.software.items()],
        ]
        # systemd-nspawn mounts /sys before it enters the network namespace, so it must start there.
        enter = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount"]
        self.start([*enter, "sh", "-ec", prepare, "sh"], options)
        eventually(f"{self.name} accepts commands", lambda: self.succeeds("systemctl is-active basic.target"))

    def set_address(self, address: str) -> None:
        self.address = address
        commands = f"address flush dev eth0\naddress add {address}/24 dev eth0\nroute add default dev eth0\n"
        run("ip", "-n", self.name, "-batch", "-", stdin=commands)

    def set_switch_port_mtu(self, mtu: int) -> None:
        run("ip", "link", "set", self.name, "mtu", str(mtu))

    def is_on(self) -> bool:
        return self.nspawn.poll() is None

    def power_off(self) -> None:
        with self.shutdown_lock:
            super().power_off()
        self.release()

    def freeze(self) -> None:
        """The instant of a power cut: the machine sends no packet, and its disks drop what was not synced."""
        run("ip", "link", "set", self.name, "down")
        for mount_point in ("/", DATA_DISK):
            disk = os.open(f"/proc/{self.init}/root{mount_point}", os.O_RDONLY)
            fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
            os.close(disk)
        os.kill(self.init, signal.SIGKILL)

    def release(self) -> None:
        self.nspawn.wait(TIMEOUT_SECONDS)
        run("ip", "link", "delete", self.name)
        run("ip", "netns", "delete", self.name)
        self.wait_for_disks()

    def wait_for_disks(self) -> None:
        """A disk that is still attached would be mounted again with its old cache."""
        images = list(self.directory.glob("*.img"))
        eventually("the disks are detached", lambda: not any(run("losetup", "--associated", file) for file in images))


class Lab:
    def __init__(self, root: Path, package: Path) -> None:
        """`root` has the operating system, and `package` is the Debian package."""
        self.package = package
        self.directory = Path("/run/lab")
        self.directory.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={MAX_MEMORY},mode=755", "none", self.directory)
        self.nfs, self.records = self.directory / "nfs", self.directory / "records"
        self.nfs.mkdir()
        self.records.mkdir()
        self.records.chmod(0o1777)
        (root / DATA_DISK.lstrip("/")).mkdir(exist_ok=True)
        (root / "etc/fstab").write_text(f"/dev/sdb {DATA_DISK} ext4 nofail 0 0\n")
        self.system_image = self.directory / "system.img"
        make_disk(self.system_image, "-d", root)
        run("sh", "-ec", f"ip link add switch mtu {MTU} type bridge; ip link set switch up")
        self.machines: dict[str, LabMachine] = {}
        # Directories of the host, by their mount point on the machines.
        self.software: dict[str, str] = {}

    def add(self, name: str) -> LabMachine:
        machine = self.machines[name] = LabMachine(self, name)
        machine.power_on()
        return machine

    def remove(self, machine: LabMachine) -> None:
        self.cut_power(machine)
        del self.machines[machine.name]
        shutil.rmtree(machine.directory)

    def cut_power(self, *machines: LabMachine) -> None:
        for machine in machines:
            machine.freeze()
        for machine in machines:
            machine.release()

    def hosts_file(self, own_name: str) -> str:
        """With the line that the installers of Debian and Ubuntu write for the machine's own name."""
        addresses = ADDRESSES | {name: machine.address for name, machine in self.machines.items()}
        addresses |= {own_name: "127.0.1.1", "localhost": "127.0.0.1"}
        return "".join(f"{address} {name}\n" for name, address in addresses.items())

    def diagnose(self) -> str:
        """The end of each machine's journal, and the status."""
        script = "journalctl -n 25 -u 'firefly*' -u 'mnt-*'; timeout 30 ff status 2>&1"
        machines = [machine for machine in self.machines.values() if machine.is_on()]
        return "\n".join(f"---- {each.name}\n{each.output(script)}" for each in machines)
