"""A QEMU machine that boots Debian's kernel and systemd. run-vm.sh prepares its files."""

import os
import re
import shlex
import socket
import subprocess
from pathlib import Path

from harness import TIMEOUT_SECONDS

CORES = 3
MEMORY = "1G"
# Without hardware virtualisation, on a busy host, everything takes many times longer.
COMMAND_TIMEOUT_SECONDS = 3 * TIMEOUT_SECONDS


def accelerator() -> list[str]:
    # Some hosts have a /dev/kvm that cannot run a stock kernel.
    has_kvm = re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text()) and os.access("/dev/kvm", os.W_OK)
    return ["-accel", "kvm", "-cpu", "host"] if has_kvm else ["-accel", "tcg,thread=multi", "-cpu", "Westmere"]


def output(result: subprocess.CompletedProcess[str]) -> str:
    """The output of a script that must have succeeded."""
    assert result.returncode == 0, f"{result.args}\nexited with {result.returncode}:\n{result.stdout}\n{result.stderr}"
    return result.stdout


class VirtualMachine:
    def __init__(self, cache: Path, work: Path) -> None:
        self.share = work / "share"
        self.console = work / "console.log"
        self.scripts = 0
        [kernel] = (cache / "kernel/boot").glob("vmlinuz-*")
        ours, theirs = socket.socketpair()
        parameters = "console=ttyS0 panic=-1 quiet mitigations=off systemd.wants=commands.service"
        # QEMU reuses a program's translated code only at the same addresses.
        parameters += " norandmaps"
        # There is no udev to report the console's device.
        parameters += " systemd.mask=serial-getty@ttyS0.service systemd.mask=getty.target"
        command = [
            *["setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-nodefaults", "-no-user-config", "-no-reboot"],
            *["-display", "none", "-m", MEMORY, "-smp", str(CORES), *accelerator()],
            *["-kernel", str(kernel), "-initrd", str(work / "initrd.gz"), "-append", parameters],
            *["-drive", f"file={cache}/root.img,format=raw,if=virtio,snapshot=on"],
            *["-virtfs", f"local,path={self.share},mount_tag=share,security_model=none"],
            *["-virtfs", f"local,path={cache}/kernel/lib/modules,mount_tag=modules,security_model=none,readonly=on"],
            *["-serial", f"file:{self.console}"],
            *["-chardev", f"socket,id=commands,fd={theirs.fileno()}", "-serial", "chardev:commands"],
        ]
        # The disk's temporary overlay goes to TMPDIR.
        environment = os.environ | {"TMPDIR": str(work)}
        self.qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], env=environment)
        theirs.close()
        ours.settimeout(COMMAND_TIMEOUT_SECONDS + 60)
        self.port = ours.makefile("rw")
        self.exit_code()

    def exit_code(self) -> int:
        try:
            return int(self.port.readline())
        except (OSError, ValueError):
            raise SystemExit(f"the machine does not respond:\n{self.console.read_text()[-4000:]}") from None

    def attempt(self, script: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        self.scripts += 1
        name = self.share / str(self.scripts)
        identity = f"setpriv --reuid={user} --regid={user} --init-groups --reset-env"
        name.with_suffix(".sh").write_text(f"cd ~{user}; exec {identity} sh -ec {shlex.quote(script)}")
        print(name.name, COMMAND_TIMEOUT_SECONDS, file=self.port, flush=True)
        code = self.exit_code()
        outputs = [name.with_suffix(suffix) for suffix in (".out", ".err")]
        stdout, stderr = (path.read_text(errors="replace").strip() if path.exists() else "" for path in outputs)
        return subprocess.CompletedProcess(script, code, stdout, stderr)

    def run(self, script: str, user: str = "root") -> str:
        return output(self.attempt(script, user))

    def stop(self) -> None:
        self.qemu.kill()
        self.qemu.wait()
