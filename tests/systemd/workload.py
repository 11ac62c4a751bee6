"""The load during mishaps: a writer with checksums on every machine, and a two-node job with checkpoints."""

import time
from collections.abc import Iterable
from dataclasses import dataclass

from harness import eventually
from lab import RECORDS, Lab, LabMachine

FILES = "/mnt/fs3/files"
JOB_DIRECTORY = "/mnt/fs3/ann"
RANKS = ["0", "1"]

WRITER_UNIT = f"""\
[Unit]
Requires=mnt-fs3.mount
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


class Workload:
    def __init__(self, lab: Lab, machines: list[LabMachine]) -> None:
        self.lab, self.machines = lab, machines
        self.job_records = lab.records / "job"
        self.job_records.touch()
        self.job_records.chmod(0o666)
        machines[0].run(f"mkdir {FILES}; sync {FILES}")
        for machine in machines:
            self.start_writer(machine)
        # A rank on the faulty machine may fail with an I/O error before the scheduler notices the fault.
        submit = f"ff job submit --name trainer --nodes {len(RANKS)} --max-restarts 20"
        machines[0].run(f"cd {JOB_DIRECTORY}; {submit} -- python3 /opt/test/checkpointer.py {RECORDS}/job", "ann")

    def start_writer(self, machine: LabMachine) -> None:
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

    def wait_for_writes(self, machines: Iterable[LabMachine], count: int) -> None:
        now = time.monotonic()
        for machine in machines:

            def has_written(machine: LabMachine = machine) -> bool:
                return sum(write.result == "ok" for write in self.writes_since(now, [machine])) >= count

            eventually(f"{machine.name} has written {count} files", has_written)

    def job_events(self, *kinds: str) -> list[list[str]]:
        """Each is the kind, the rank, the step, the machine and the time."""
        events = (line.split() for line in self.job_records.read_text().split("\n")[:-1])
        return [event for event in events if event[0] in kinds]

    def machine_of_job(self) -> LabMachine:
        return self.lab.machines[self.job_events("saved")[-1][3]]

    def wait_for_checkpoints(self) -> None:
        now = time.monotonic()
        eventually(
            "each rank has saved a checkpoint",
            lambda: {event[1] for event in self.job_events("saved") if float(event[4]) > now} == set(RANKS),
        )

    def verify(self, since: float) -> int:
        """Reads each acknowledged file on another machine than its writer's, and returns their number."""
        assert self.job_events("lost", "damaged") == []
        count = 0
        for writer, reader in zip(self.machines, self.machines[1:] + self.machines[:1], strict=True):
            names = [write.name for write in self.writes_since(since, [writer]) if write.result == "ok"]
            checksums = "".join(f"{name.partition('-')[2]}  {name}\n" for name in names)
            reader.run(f"cd {FILES}; sha256sum --check --quiet", stdin=checksums)
            count += len(names)
        return count

    def finish(self) -> None:
        for machine in self.machines:
            machine.run("systemctl stop writer")
        self.machines[0].run(f"touch {JOB_DIRECTORY}/finish; ff job wait trainer")
