"""The targets of the data path that instruments prove, and the projection for a large node.

    instruments.py OUTPUT... [--measured FILE] [--json FILE]

OUTPUT is the output of the commands in data_path.sh. Tests print `figure: NAME = NUMBER`, and the model of one
client prints a table. A figure that is missing there is shown as not measured.
"""

import argparse
import json
import re
import statistics
from collections.abc import Iterator
from pathlib import Path

from common import table, write

KIB, MIB = 1 << 10, 1 << 20
CORES = 64
MAX_NODE_BYTES = min(16 * 7e9, 2 * 200e9 / 8)
MAX_NODE_READS = 16 * 1e6
"""The limits of 16 NVMe disks and two ports, per second."""

MODEL_ROWS = {
    "4 KiB reads, 8 programs with batches of 1,024": "model.small_reads",
    "128 KiB reads at 1 ms, 512 programs": "model.distant_reads",
}
COSTS = {"instructions": 4000, "allocations": 0.2, "system_calls": 0.1, "locks": 0.05}

TARGETS: list[tuple[str, str, str, float]] = [
    ("one client in virtual time: million 4 KiB reads per second", "model.small_reads", ">=", 5),
    ("one client in virtual time: GB/s of 128 KiB reads at 1 ms", "model.distant_reads", ">=", 23),
    *(
        (f"batched 4 KiB read, {side}: {cost.replace('_', ' ')}", f"{side}.{cost}_per_read", "<=", limit)
        for side in ("server", "client")
        for cost, limit in COSTS.items()
    ),
    *(
        (f"batched 4 KiB read, {side}: CPU time in us", f"{side}.cpu_us_per_4k_read", "<=", 1.5)
        for side in ("server", "client")
    ),
    ("batched 4 KiB read, real server with its network: instructions", "real_server.instructions_per_read", "<=", 4000),
    ("payload copies over RDMA: ring read", "copies.ring_read", "<=", 0),
    ("payload copies over RDMA: ring write", "copies.ring_write", "<=", 0),
    ("payload copies over RDMA: mount write", "copies.mount_write", "<=", 1),
    ("busier port of a two-port server, %", "busier_port_percent", "<=", 55),
    ("projected node: GB/s", "projection.1m", ">=", 45),
    ("the same with fio's CPU time added", "projection.1m_with_kernel", ">=", 45),
    ("projected node: million 4 KiB reads per second", "projection.4k", ">=", 6),
    ("the same with fio's CPU time added", "projection.4k_with_kernel", ">=", 6),
]


def collect(output: str) -> dict[str, float]:
    figures = {name: float(value) for name, value in re.findall(r"figure: (\S+) = (\d[\d.e+-]*)", output)}
    rows = dict(re.findall(r"^\| (.+?) \| (\d[\d.]*) ", output, re.MULTILINE))
    return figures | {name: float(rows[load]) for load, name in MODEL_ROWS.items() if load in rows}


def projections(figures: dict[str, float], measured: list[dict]) -> Iterator[tuple[str, float]]:
    """A null disk omits the kernel's work for a read, for which fio's CPU time stands in."""
    for name, size, unit in ("4k", 4 * KIB, 1e-6), ("1m", MIB, MIB / 1e9):
        server_us = figures.get(f"server.cpu_us_per_{name}_read")
        if server_us is None:
            continue
        work = f"ring, {size // KIB:,} KiB, shared memory: CPU time"
        kernel = [("_with_kernel", statistics.median(row["baseline"])) for row in measured if row["work"] == work]
        for suffix, kernel_us in [("", 0.0), *kernel]:
            reads = min(CORES * 1e6 / (server_us + kernel_us), MAX_NODE_READS, MAX_NODE_BYTES / size)
            yield f"projection.{name}{suffix}", reads * unit


def cells(measure: str, value: float | None, relation: str, target: float) -> list[str]:
    if value is None:
        return [measure, "not measured", f"{relation} {target:g}", ""]
    is_met = value >= target if relation == ">=" else value <= target
    return [measure, f"{value:.4g}", f"{relation} {target:g}", "met" if is_met else "MISSED"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("outputs", nargs="+", type=Path, metavar="OUTPUT")
    parser.add_argument("--measured", type=Path, help="the JSON file of data_path.py")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    figures = collect("\n".join(output.read_text() for output in options.outputs))
    measured = json.loads(options.measured.read_text())["figures"] if options.measured else []
    figures |= dict(projections(figures, measured))
    rows = [cells(measure, figures.get(name), relation, target) for measure, name, relation, target in TARGETS]
    table("From the instruments", ["measure", "value", "target", ""], rows)
    print(f"  The node of {CORES} cores, 16 NVMe disks and 2 x 200 Gb/s is a projection from CPU time, not a result.")
    write(options.json, {"bench": "instruments", "figures": figures})


if __name__ == "__main__":
    main()
