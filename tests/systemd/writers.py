"""A writer of files with checksums on every machine. It runs outside the scheduler, like a user's shell."""

import random
import time
from collections.abc import Iterable
from dataclasses import dataclass

from harness import eventually
from lab import RECORDS, Lab, LabMachine

FILES = "/mnt/fs3/files"
# The disks are in memory.
MAX_FILES_PER_MACHINE = 500

WRITER_UNIT = f"""\
[Unit]
After=mnt-fs3.mount
[Service]
ExecStart=python3 /opt/test/writer.py {FILES} {RECORDS}/writer-%H
[Install]
WantedBy=multi-user.target
"""


@dataclass
class Write:
    name: str
    started: float
    ended: float | None = None
    # "ok" or the error. It stays empty if the machine loses power first.
    result: str = ""


class Writers:
    def __init__(self, lab: Lab, machines: list[LabMachine]) -> None:
        self.lab, self.machines = lab, machines
        self.deleted: set[str] = set()
        machines[0].run(f"mkdir {FILES}; sync {FILES}")
        for machine in machines:
            self.start(machine)

    def start(self, machine: LabMachine) -> None:
        (self.lab.records / f"writer-{machine.name}").touch()
        machine.run("cat > /etc/systemd/system/writer.service", stdin=WRITER_UNIT)
        machine.run("systemctl enable --now writer; sync -f /")

    def writes(self, machine: LabMachine) -> list[Write]:
        writes: dict[str, Write] = {}
        # The last line may be incomplete.
        for line in (self.lab.records / f"writer-{machine.name}").read_text().split("\n")[:-1]:
            name, moment, result = line.split(" ", 2)
            if result == "started":
                writes[name] = Write(name, float(moment))
            else:
                writes[name].ended, writes[name].result = float(moment), result
        return list(writes.values())

    def writes_since(self, moment: float, machines: Iterable[LabMachine]) -> list[Write]:
        """The writes that have ended after that moment."""
        return [write for machine in machines for write in self.writes(machine) if (write.ended or 0) > moment]

    def files_since(self, moment: float, machine: LabMachine) -> list[str]:
        """The acknowledged files that must still exist."""
        writes = self.writes_since(moment, [machine])
        return [write.name for write in writes if write.result == "ok" and write.name not in self.deleted]

    def wait_for_writes(self, machines: Iterable[LabMachine], count: int) -> None:
        now = time.monotonic()
        for machine in machines:

            def has_written(machine: LabMachine = machine) -> bool:
                return len(self.files_since(now, machine)) >= count

            eventually(f"{machine.name} has written {count} files", has_written)

    def verify_files(self, writer: LabMachine, names: list[str]) -> int:
        """Reads the files on another machine than their writer's, and returns their number."""
        reader = self.machines[self.machines.index(writer) - 1]
        checksums = "".join(f"{name.partition('-')[2]}  {name}\n" for name in names)
        reader.run(f"cd {FILES}; sha256sum --check --quiet", stdin=checksums)
        return len(names)

    def verify(self, since: float) -> int:
        return sum(self.verify_files(machine, self.files_since(since, machine)) for machine in self.machines)

    def prune(self, rng: random.Random) -> None:
        """Verifies and deletes random files, so that files of every age remain."""
        for machine in self.machines:
            names = self.files_since(0, machine)
            if excess := rng.sample(names, max(0, len(names) - MAX_FILES_PER_MACHINE)):
                self.verify_files(machine, excess)
                self.deleted.update(excess)
                machine.run(f"cd {FILES}; xargs rm; sync .", stdin="\n".join(excess))

    def stop(self) -> None:
        for machine in self.machines:
            machine.run("systemctl stop writer")
