"""A machine with a real systemd, booted by systemd-nspawn."""

import os
import platform
import resource
import subprocess
from collections.abc import Sequence
from pathlib import Path

from harness import TIMEOUT_SECONDS, attempt, eventually, run

BOOTED = ("running", "degraded")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


class Machine:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.console = root.parent / "console.log"

    def boot(self) -> None:
        self.start()
        eventually("the machine has booted", lambda: self.output("systemctl is-system-running") in BOOTED)

    def start(self, wrapper: Sequence[str] = (), options: Sequence[str] = ()) -> None:
        """Starts systemd. The wrapper is a command that prepares the machine and then executes its arguments."""
        # Raising a limit needs a capability that root may lack.
        limits = {"NOFILE": resource.RLIMIT_NOFILE, "MEMLOCK": resource.RLIMIT_MEMLOCK}
        hard_limits = {name: resource.getrlimit(limit)[1] for name, limit in limits.items()}
        command = [
            *wrapper,
            *[f"{self.root}/usr/bin/systemd-nspawn", "--quiet", "--boot", f"--directory={self.root}"],
            *["--register=no", "--keep-unit", "--resolv-conf=off", "--timezone=off", "--link-journal=no"],
            *["--console=passive", "--bind=/dev/fuse", "--capability=CAP_IPC_LOCK"],
            "--system-call-filter=io_uring_setup io_uring_enter io_uring_register",
            *[f"--rlimit={name}={'infinity' if value < 0 else value}" for name, value in hard_limits.items()],
            *options,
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

    def find_init(self) -> bool:
        assert self.nspawn.poll() is None, f"systemd-nspawn has exited:\n{self.console.read_text()}"
        for status in Path("/proc").glob("[0-9]*/status"):
            try:
                lines = status.read_text().splitlines()
            except OSError:
                continue
            if "Name:\tsystemd" in lines and f"PPid:\t{self.nspawn.pid}" in lines:
                self.init = int(status.parent.name)
                return True
        return False

    def power_off(self) -> None:
        # The command may be killed before it returns.
        self.succeeds("systemctl poweroff")
        self.nspawn.wait(2 * TIMEOUT_SECONDS)

    def shell(self, script: str, user: str = "root") -> list[str]:
        login = [] if user == "root" else ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]
        home = "/root" if user == "root" else f"/home/{user}"
        clean = ["env", "-i", f"--chdir={home}", f"PATH={PATH}", f"HOME={home}", f"USER={user}"]
        return ["nsenter", "--all", f"--target={self.init}", *clean, *login, "bash", "-ec", script]

    def attempt(self, script: str, user: str = "root", stdin: str = "") -> subprocess.CompletedProcess[str]:
        return attempt(*self.shell(script, user), stdin=stdin)

    def run(self, script: str, user: str = "root", stdin: str = "") -> str:
        return run(*self.shell(script, user), stdin=stdin)

    def output(self, script: str) -> str:
        return self.attempt(script).stdout.strip()

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0
