"""The endurance test: users run jobs on the cluster of docs/lab-setup.md, through rounds of overlapping mishaps.

A round submits jobs, injects its mishaps, repairs them, and judges what users see. The seed fixes all choices of the
test, but not the timing of the cluster.
"""

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from catalog import MISHAPS, Impact, Mishap, Steps
from harness import in_background
from lab import Lab, LabMachine
from lab_cluster import Cluster, wait_for_success
from resources import DISK_RESOURCES, PROCESS_RESOURCES, Baseline
from rounds import named_round, nesting_depth, random_rounds
from workload import SHORT_KINDS, USERS
from writers import FILES

TARGET_PAUSE_SECONDS = 10
# The time until the operator reacts. The longest exceeds the lease of an agent.
REPAIR_DELAYS_SECONDS = [0, 0, 0, 5, 5, 15, 60]


class Endurance:
    def __init__(self, cluster: Cluster, has_torch: bool) -> None:
        self.cluster, self.workload, self.writers = cluster, cluster.workload, cluster.writers
        self.trainers = ["trainer", "two-node-trainer", *(["torch"] if has_torch else [])]
        self.disk_baseline = Baseline(cluster.machines, DISK_RESOURCES)
        self.failed: list[str] = []
        self.injected = 0
        self.has_recovered = True

    def undisturbed_run(self) -> None:
        machine = self.cluster.machines[0]
        for kind in self.trainers + SHORT_KINDS:
            self.workload.submit(kind, machine)
        for problem in self.workload.finish(machine, healthy_since=0):
            self.cluster.report(problem)
        self.writers.verify(since=0)
        self.process_baseline = Baseline(self.cluster.machines, PROCESS_RESOURCES)
        # The machines have this mishap all the time.
        assert any("127.0.1.1" in line for line in self.cluster.usual_lines), "ff doctor misses 127.0.1.1 in /etc/hosts"

    def round(self, mishaps: list[Mishap], rng: random.Random) -> None:
        cluster, started = self.cluster, time.monotonic()
        self.has_recovered = False
        cluster.down, cluster.unmounted = set(), set()
        kind = next((each.trainer for each in mishaps if each.trainer), rng.choice(self.trainers))
        trainer = self.workload.start_trainer(kind, rng.choice(cluster.machines))
        # A fault does most harm on the trainer's machine, and on the leader of all roles.
        hosts = sorted({event.machine for event in trainer.events("saved")})
        first = cluster.lab.machines[mishaps[0].machine or rng.choice(hosts)]
        victims = [first, *rng.sample(cluster.others(first), len(mishaps) - 1)]
        leader = rng.choice(victims)
        cluster.make_leader(leader)
        cluster.wait_until_green()
        print(f"  {trainer.name} saves on {' and '.join(hosts)}, and {leader.name} leads")
        self.workload.fill_queue(cluster.machines, rng)
        with in_background(cluster.watch_status):
            self.inject_and_repair(dict(zip(mishaps, victims, strict=True)), rng)
            cluster.wait_until_green()
        self.has_recovered = True
        print(f"  {time.strftime('%T')} the status passes")
        for problem in self.workload.finish(first, healthy_since=time.monotonic()):
            cluster.report(problem)
        self.judge_writes(started)
        self.writers.prune(rng)
        # After each round, because the next reboot would hide a leak.
        self.process_baseline.wait_for_return()

    def inject_and_repair(self, victims: dict[Mishap, LabMachine], rng: random.Random) -> None:
        cluster = self.cluster
        scripts: dict[Mishap, Steps] = {}
        for mishap, machine in victims.items():
            time.sleep(rng.uniform(0, 3))
            print(f"  {time.strftime('%T')} {mishap.name}", "" if mishap.is_cluster_wide else f"on {machine.name}")
            if mishap.is_cluster_wide:
                cluster.down.update(cluster.machines)
            elif mishap.impact is not Impact.NONE:
                (cluster.down if mishap.impact is Impact.MACHINE else cluster.unmounted).add(machine)
            scripts[mishap] = mishap.script(cluster, machine)
            with cluster.collecting_problems():
                next(scripts[mishap])
                self.injected += 1
        if not any(mishap.is_cluster_wide for mishap in victims):
            time.sleep(rng.choice(REPAIR_DELAYS_SECONDS))
        for mishap in sorted(rng.sample(list(scripts), len(scripts)), key=nesting_depth, reverse=True):
            time.sleep(rng.uniform(0, 3))
            print(f"  {time.strftime('%T')} end of {mishap.name}")
            with cluster.collecting_problems():
                next(scripts[mishap], None)

    def judge_writes(self, since: float) -> None:
        if writes := self.writers.writes_since(since, self.cluster.sound()):
            if failed := [each for each in writes if each.result != "ok"]:
                self.cluster.report(f"{len(failed)} writes failed on sound machines, first {failed[0]}")
            pause = max((each.ended or 0) - each.started for each in writes)
            print(f"  longest pause on a sound machine: {pause:.1f} s (target: under {TARGET_PAUSE_SECONDS} s)")
        print(f"  {self.writers.verify(since)} new files are intact")

    def nothing_is_lost(self) -> None:
        self.writers.stop()
        # A new mount has nothing in its cache.
        for machine in self.cluster.machines:
            machine.run("systemctl restart mnt-fs3.mount")
        print(f"  all {self.writers.verify(since=0)} files are intact")
        machine = self.cluster.machines[0]
        wait_for_success(machine, "ff status --check")
        machine.run("ff fs fsck; ff doctor; cd /mnt/fs3; ff run --nodes 3 -- ff reduce perf -b 1M -e 1M")
        machine.run("ff backup schedule run; ff fs snapshot create / last; mkdir /mnt/fs3/restored")
        for user in USERS:
            machine.run(f"ff backup restore /{user} --to /restored/{user}")
        for job in self.workload.succeeded:
            for root in ("/mnt/fs3", "/mnt/fs3/.snapshots/last", "/mnt/fs3/restored"):
                problem = self.workload.compare_result(job, machine, job.directory.replace("/mnt/fs3", root))
                assert not problem, f"in {root}, {job.name} {problem}"

    def disk_space_returns(self) -> None:
        machine = self.cluster.machines[0]
        machine.run(f"cd /mnt/fs3; rm -rf {FILES} restored {' '.join(USERS)}")
        # Snapshots keep the deleted data. A backup replaces its own, which is the only one that is held.
        machine.run("ff backup schedule run")
        machine.attempt("ls /mnt/fs3/.snapshots | xargs -n 1 ff fs snapshot delete /")
        self.disk_baseline.wait_for_return()

    def test(self, name: str, function: Callable[[], None]) -> bool:
        print(f"{time.strftime('%T')} {name}")
        started, self.cluster.problems = time.time(), []
        with self.cluster.collecting_problems():
            function()
        if self.cluster.problems:
            self.failed.append(name)
            with self.cluster.collecting_problems():
                self.save_logs(started)
        print(f"test {name} ... {'FAILED' if self.cluster.problems else 'ok'} ({time.time() - started:.0f} s)")
        return not self.cluster.problems

    def save_logs(self, since: float) -> None:
        directory = Path(tempfile.mkdtemp(prefix="firefly-mishaps-"))
        print(f"  the machines' logs are in {directory}")
        script = f"set +e; journalctl --since @{since:.0f}; tail -vn 500 /var/log/firefly/*; timeout 30 ff status 2>&1"
        for machine in filter(LabMachine.is_on, self.cluster.lab.machines.values()):
            (directory / f"{machine.name}.log").write_text(machine.output(script))

    def run(self, rounds: list[list[Mishap]], seed: int, first_round: int) -> None:
        if not self.test("undisturbed_run", self.undisturbed_run):
            return
        for number, mishaps in list(enumerate(rounds, 1))[first_round - 1 :]:
            name = f"round {number} of {len(rounds)}: {'+'.join(each.name for each in mishaps)}"
            self.test(name, partial(self.round, mishaps, random.Random(f"{seed} {number}")))
            if not self.has_recovered:
                print(f"the round has left faults or jobs behind: run the rest with --first-round {number + 1}")
                return
        self.test("nothing_is_lost", self.nothing_is_lost)
        self.test("disk_space_returns", self.disk_space_returns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Mishaps: {', '.join(MISHAPS)}")
    parser.add_argument("root", type=Path, help="the operating system, from run.sh")
    parser.add_argument("package", type=Path, help="the Debian package, from run.sh")
    parser.add_argument("rounds", nargs="*", type=named_round, metavar="NAME[+NAME]", help="rounds instead of random ones")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--mishaps", type=int, default=70, help="the number of random mishaps")
    parser.add_argument("--first-round", type=int, default=1, help="skip the earlier rounds, to replay a failure")
    parser.add_argument("--no-torch", action="store_true", help="leave out the PyTorch trainer, to save CPU time")
    options = parser.parse_intermixed_args()
    started, has_torch = time.monotonic(), not options.no_torch
    test = Endurance(Cluster(Lab(options.root, options.package), has_torch), has_torch)
    test.run(options.rounds or random_rounds(options.seed, options.mishaps), options.seed, options.first_round)
    jobs = test.workload
    print(
        f"seed {options.seed}: {test.injected} mishaps in {(time.monotonic() - started) / 60:.0f} min; "
        f"{jobs.submitted} jobs and arrays, {jobs.restarts} restarts, {jobs.lost} lost, {len(jobs.active)} not judged"
    )
    sys.exit(f"failed: {'; '.join(test.failed)}" if test.failed else 0)


if __name__ == "__main__":
    main()
