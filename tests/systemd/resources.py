"""The memory, descriptors and disk space that Firefly uses. Sums over all machines do not depend on the leader."""

import time
from dataclasses import dataclass

from harness import TIMEOUT_SECONDS
from lab import DATA_DISK, LabMachine

EACH_PROCESS = "for process in $(pgrep -x 'ff|mount.fs3|fs3-watchdog'); do cd /proc/$process && {} || true; done"
# The metadata store's cache fills for hours. It holds pages of the database, up to the default of `cache_mib`, which
# beside a storage server is 1/128 of the memory and at least 64 MiB. This prints the smaller of the two sizes.
MAX_CACHED_MIB = """
awk -v database="$(find /var/lib/firefly/meta -name state.redb -printf %s)" '/^MemTotal/ {
    limit = $2 / 1024 / 128; if (limit < 64) limit = 64
    print (database / 2^20 < limit ? database / 2^20 : limit)
}' /proc/meminfo
"""


@dataclass(frozen=True)
class Resource:
    name: str
    # It prints numbers to add up.
    script: str
    # For caches, connection pools, logs and preallocation. It does not grow with the length of the run.
    max_growth: int
    # It prints the further growth that a machine's state explains.
    allowance_script: str | None = None

    def parts(self, machines: list[LabMachine]) -> dict[str, list[float]]:
        return {machine.name: [float(number) for number in machine.run(self.script).split()] for machine in machines}

    def measure(self, machines: list[LabMachine]) -> int:
        return round(sum(map(sum, self.parts(machines).values())))

    def allowed_growth(self, machines: list[LabMachine]) -> float:
        script = self.allowance_script
        return self.max_growth + (sum(float(machine.run(script)) for machine in machines) if script else 0)


PROCESS_RESOURCES = [
    Resource("MiB of memory", EACH_PROCESS.format("awk '/^RssAnon/ { print $2 / 1024 }' status"), 300, MAX_CACHED_MIB),
    Resource("descriptors", EACH_PROCESS.format("ls fd | wc -l"), 150),
]
DISK_RESOURCES = [
    # Each of the 300 targets keeps free space for its next writes and for a checkpoint.
    Resource("MiB on data disks", f"du -sm {DATA_DISK} | cut -f 1", 300 * 5),
    Resource("MiB on system disks", "du -smx /var/lib/firefly /var/log/firefly | cut -f 1", 300),
]


class Baseline:
    def __init__(self, machines: list[LabMachine], resources: list[Resource]) -> None:
        self.machines = machines
        self.levels = {resource: resource.measure(machines) for resource in resources}
        assert all(self.levels.values()), f"a measurement has found nothing: {self.levels}"

    def wait_for_return(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            levels = {resource: resource.measure(self.machines) for resource in self.levels}
            summary = ", ".join(f"{levels[each]} {each.name} (at first {self.levels[each]})" for each in levels)
            if all(levels[each] <= self.levels[each] + each.allowed_growth(self.machines) for each in levels):
                print(f"  {summary}")
                return
            if time.monotonic() > deadline:
                # Later rounds report only further growth.
                self.levels = levels
                parts = {each.name: each.parts(self.machines) for each in levels}
                raise AssertionError(f"resource use has not returned to its earlier level: {summary}; {parts}")
            time.sleep(5)
