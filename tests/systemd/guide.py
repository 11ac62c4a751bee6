"""The commands and the table of ports of docs/lab-setup.md, and an operator who follows them."""

import re
import time
from dataclasses import dataclass
from pathlib import Path

from lab import Lab, LabMachine

PAGE = Path(__file__).resolve().parents[2] / "docs/lab-setup.md"
RECOVERY_PAGE = PAGE.with_name("recovery.md")
CLUSTER = ["gpu1", "gpu2", "gpu3"]
JOIN_COMMAND = re.compile(r"ff cluster join \S+ --token \S+")


@dataclass(frozen=True)
class Step:
    """The commands below a comment such as `# On gpu2 and gpu3:` or `# On the laptop, as ann:`."""

    section: str
    machines: list[str]
    user: str
    script: str


def read_steps(page: str) -> list[Step]:
    steps, section = [], ""
    for block, heading in re.findall(r"^```sh\n(.*?)^```|^#+ ([^\n]*)", page, re.MULTILINE | re.DOTALL):
        section = heading or section
        before, *parts = re.split(r"^# On (?:the )?(.*?)(?:, as (\w+))?:\n", block, flags=re.MULTILINE)
        assert not before, f"the page does not say where to run:\n{before}"
        for place, user, script in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            machines = CLUSTER if place == "every machine" else place.split(" and ")
            steps.append(Step(section, machines, user or "root", script))
    return steps


def read_ports(page: str) -> set[tuple[str, str, int]]:
    """Who may connect ("cluster" or "users"), the protocol and the port."""
    rows = re.findall(r"^\| (\d+)(?: to (\d+))?(, UDP)? \| (.*?) \|", page, re.MULTILINE)
    return {
        (source, "udp" if udp else "tcp", port)
        for first, last, udp, sources in rows
        for source in sources.lower().split(", ")
        for port in range(int(first), int(last or first) + 1)
        if source != "nobody"
    }


class Operator:
    """Types the page's commands. It pastes the join command and the user's token from earlier output."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.steps = read_steps(PAGE.read_text()) + read_steps(RECOVERY_PAGE.read_text())
        self.join_command = self.user_token = ""
        # The duration of each step on each machine, by section.
        self.seconds: dict[str, list[float]] = {}

    def follow(self, section: str, only_on: LabMachine | None = None) -> str:
        """Runs a section, and returns its output. `only_on` runs its steps for every machine on just that one."""
        steps = [step for step in self.steps if step.section == section]
        assert steps, f"the page has no commands under {section!r}"
        if only_on:
            return "\n".join(self.run(step, only_on) for step in steps if step.machines == CLUSTER)
        return "\n".join(self.run(step, self.lab.machines[name]) for step in steps for name in step.machines)

    def run(self, step: Step, machine: LabMachine) -> str:
        script = JOIN_COMMAND.sub(self.join_command, step.script)
        started = time.monotonic()
        output = machine.run(script, step.user, stdin=f"{self.user_token}\n" if "ff login" in script else "")
        self.seconds.setdefault(step.section, []).append(time.monotonic() - started)
        if printed := JOIN_COMMAND.search(output):
            self.join_command = printed[0]
        if "ff token create" in script:
            self.user_token = output.split()[-1]
        return output
