"""Hangs, stragglers, false reports, goodput and preemption, with unchanged trainers on a real cluster.

Run it with the Python of `deploy/setup.sh trainers`. It judges only the output of `ff job why` and `ff job status`.
JOBS is a count, or indices with commas: `--faults 5,` repeats only the job `faults-5`.
"""

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

import fault_plans
import fault_scores
from common import spread, table, text, write
from fault_jobs import Cluster, Job
from fault_scores import Trial

# The count and the content of the jobs of each purpose.
JOBS = {
    "faults": (24, "five hangs and three stragglers each"),
    "restart": (12, "a straggler, a hang, checkpoints and a crash each"),
    "healthy": (50, "a long evaluation, compilation and checkpoint each, or unequal pipeline stages"),
    "preemption": (21, "one preemption each"),
}
# The target of each measure, and the unit of its value.
MEASURES = {
    "hang": ("right rank and line within 60 s, in 19 of 20", "delay, s"),
    "straggler": ("right rank and cause within 100 steps, in 19 of 20", "delay, steps"),
    "crash": ("right rank", ""),
    "false reports": ("none in 50 healthy jobs", "reports"),
    "goodput": ("within 2 percentage points", "error, points"),
    "preemption": ("at most 1 step lost", "lost steps"),
    "job": ("none; these did not follow their plan, and count in no other table", ""),
}


def indices(argument: str) -> Sequence[int]:
    return [int(index) for index in argument.split(",") if index] if "," in argument else range(int(argument))


def run_job(cluster: Cluster, name: str, plan: fault_plans.Plan) -> list[Trial]:
    trials = fault_scores.trials(Job(cluster, name, plan).run())
    misses = [f"\n  {trial.measure}, {trial.kind}: {miss}" for trial in trials for miss in trial.misses]
    print(f"{name} ({plan.trainer}, {plan.backend}, {plan.launcher}):{''.join(misses) or ' ok'}", flush=True)
    return trials


def print_tables(trials: list[Trial]) -> None:
    for measure, (target, unit) in MEASURES.items():
        kinds = defaultdict(list)
        for trial in trials:
            if trial.measure == measure:
                kinds[trial.kind].append(trial)
        rows = []
        for kind, group in sorted(kinds.items()):
            values = [trial.value for trial in group if trial.value is not None]
            met = sum(not trial.misses for trial in group)
            rows.append([kind, f"{met} of {len(group)}", text(spread(values), 1) if values else ""])
        if rows:
            table(f"{measure} (target: {target})", ["", "met", unit], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", type=Path, required=True)
    for purpose, (count, content) in JOBS.items():
        parser.add_argument(
            f"--{purpose}", type=indices, default=range(count), metavar="JOBS", help=f"{content} ({count})"
        )
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--step-seconds", type=float, default=0.3)
    parser.add_argument("--parallel", type=int, default=6, help="jobs that run at once")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--port-base", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="a new directory in which each job's log and record stay")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    plans = {
        f"{purpose}-{index}": fault_plans.plan(purpose, index, options.seed, options.ranks, options.step_seconds)
        for purpose in JOBS
        for index in getattr(options, purpose)
    }
    with tempfile.TemporaryDirectory(prefix="firefly-faults-") as temporary:
        cluster = Cluster(options.ff.resolve(), (options.keep or Path(temporary)).resolve())
        with (
            cluster.running(options.port_base, options.parallel * options.ranks),
            ThreadPoolExecutor(options.parallel) as pool,
        ):
            results = dict(zip(plans, pool.map(lambda name: run_job(cluster, name, plans[name]), plans), strict=True))
    print_tables([trial for trials in results.values() for trial in trials])
    jobs = {name: {"plan": asdict(plans[name]), "trials": list(map(asdict, results[name]))} for name in plans}
    write(options.json, {"seed": options.seed, "jobs": jobs})


if __name__ == "__main__":
    main()
