"""Latency of `squeue` and `sacct` for one job among many, from the start of the command to its exit.

    queries.py --ff ff [--jobs 50000] [--repeats 30] [--json FILE]

The denominator is the same command in a cluster that has only this job.
"""

import argparse
import subprocess
import time
from pathlib import Path

from common import spread, table, text, write

ARRAY_SIZE = 5_000


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ff", required=True)
    parser.add_argument("--jobs", type=int, default=50_000)
    parser.add_argument("--repeats", type=int, default=30)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    def ff(*words: str) -> str:
        return subprocess.run([args.ff, *words], capture_output=True, text=True, check=True).stdout.strip()

    def submit(*options: str) -> str:
        return ff("sbatch", "--parsable", "--hold", "--export=NONE", "--output=/dev/null", *options, "--wrap=true")

    def milliseconds(command: str, job: str) -> float:
        started = time.perf_counter()
        output = ff(command, "--noheader", "--jobs", job)
        elapsed = time.perf_counter() - started
        if len(output.splitlines()) != 1:
            raise SystemExit(f"{command} did not print exactly one job:\n{output}")
        return elapsed * 1000

    def measure(job: str) -> dict[str, dict[str, float]]:
        return {name: spread([milliseconds(name, job) for _ in range(args.repeats)]) for name in ("squeue", "sacct")}

    single = submit()
    alone = measure(single)
    arrays = [submit(f"--array=1-{ARRAY_SIZE}") for _ in range(args.jobs // ARRAY_SIZE)]
    cases = {"alone": alone, "among many": measure(single), "one of an array": measure(f"{arrays[-1]}_7")}
    ff("scancel", single, *arrays)
    table(
        f"one job among {len(arrays) * ARRAY_SIZE} held jobs, ms",
        ["job", "squeue", "sacct"],
        [[name, text(case["squeue"], 1), text(case["sacct"], 1)] for name, case in cases.items()],
    )
    write(args.json, {"bench": "queries", "ms": cases})


if __name__ == "__main__":
    main()
