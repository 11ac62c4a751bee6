"""Random bytes through `ff run`, `ff srun` and Slurm's `srun`: speed, exactness and memory.

    job_io.py --ff ff [--megabytes 2048] [--repeats 3] [--json FILE]

It needs root and `deploy/setup.sh slurm`. Each scheduler gets a cluster of tests/slurm/cluster.sh, and the commands
take turns. The memory is the growth of the whole cluster's anonymous memory while a slow reader holds the job up.
"""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

from common import spread, table, text, write

sys.path.append(str(Path(__file__).resolve().parents[1] / "slurm"))
from clusters import Cluster

TIMEOUT = 1800
BASELINE = "Slurm's srun"
TARGET_RATIO = 1
DIRECTIONS = {
    "output": "{tool} cat {data} </dev/null | cmp - {data}",
    "input": "{tool} cmp - {data} <{data}",
}
TIMED = "start=$EPOCHREALTIME; {command}; echo $start $EPOCHREALTIME"
# The cluster has its own /proc. The reader stops for two seconds after each eighth of the data.
SLOW_READER = """
memory() {{ cat /proc/[0-9]*/status 2>/dev/null | awk '/^RssAnon/ {{ sum += $2 }} END {{ print sum }}' >>memory || true; }}
memory
{tool} cat <{data} | {{
    for _ in 1 2 3 4 5 6 7 8; do sleep 2; memory; dd bs=1M count={eighth} iflag=fullblock status=none; done
    cat
}} | cmp - {data}
cat memory
"""


def numbers(cluster: Cluster, script: str) -> list[float]:
    """The numbers that a script prints. It fails if the data differ."""
    result = cluster.run(f"set -eo pipefail\n{script}", TIMEOUT)
    if result.exit_code != 0:
        raise SystemExit(f"the script failed with code {result.exit_code}:\n{script}\n{result.stdout}{result.stderr}")
    return [float(word) for word in result.stdout.split()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ff", required=True, type=Path)
    parser.add_argument("--megabytes", type=int, default=2048)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "data"
        slurm, firefly = Cluster(None), Cluster(args.ff.resolve())
        stack.callback(slurm.stop)
        stack.callback(firefly.stop)
        numbers(slurm, f"head -c {args.megabytes}M /dev/urandom >{data}")
        tools = {
            BASELINE: (slurm, "srun"),
            "ff srun": (firefly, "ff srun"),
            "ff run": (firefly, "ff run"),
        }
        speeds: dict[str, dict[str, list[float]]] = {name: {way: [] for way in DIRECTIONS} for name in tools}
        for _ in range(args.repeats):
            for way, command in DIRECTIONS.items():
                for name, (cluster, tool) in tools.items():
                    start, end = numbers(
                        cluster,
                        TIMED.format(command=command.format(tool=tool, data=data)),
                    )
                    speeds[name][way].append(args.megabytes / (end - start))
        growth = {}
        for name in ("ff srun", "ff run"):
            before, *during = numbers(
                firefly,
                SLOW_READER.format(tool=name, data=data, eighth=args.megabytes // 8),
            )
            growth[name] = (max(during) - before) / 1024

    figures = {name: {way: spread(samples) for way, samples in ways.items()} for name, ways in speeds.items()}

    def cell(name: str, way: str) -> str:
        return f"{text(figures[name][way], 0)}, ratio {figures[name][way]['median'] / figures[BASELINE][way]['median']:.2f}"

    table(
        f"{args.megabytes} MiB through a job, MiB/s; the target is a ratio of {TARGET_RATIO}",
        ["command", *DIRECTIONS, "memory with a slow reader, MiB"],
        [
            [
                name,
                *(cell(name, way) for way in DIRECTIONS),
                f"{growth[name]:.0f}" if name in growth else "",
            ]
            for name in tools
        ],
    )
    write(
        args.json,
        {"bench": "job_io", "mib_per_s": figures, "memory_growth_mib": growth},
    )


if __name__ == "__main__":
    main()
