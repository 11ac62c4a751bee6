#!/usr/bin/env python3
"""Large reads and all-reduces between two machines, encrypted and in clear.

    tests/bench/encryption.py --ff FF [--gbit 5] [--rounds 5] [--json FILE]

The machines are the network namespaces of `links.py`, and `--gbit 0` leaves their link unlimited. Runs in clear set
FIREFLY_TRUSTED_NETWORKS, and alternate with the others. The CPU time is that of the whole host, so it covers both ends
and needs an idle machine. Needs root.
"""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import common
from links import Lab, ranks, run

MODES = {"clear": {"FIREFLY_TRUSTED_NETWORKS": "10.78.0.0/24"}, "encrypted": {}}
FILE_BYTES = 1 << 30
MESSAGE_BYTES = 64 << 20

Workload = Callable[[dict[str, str]], float]


def cpu_seconds() -> float:
    user, nice, system, _idle, _iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def all_reduce(lab: Lab, ff: str) -> Workload:
    def gb_per_s(environment: dict[str, str]) -> float:
        command = f"{ff} reduce perf all_reduce --json -b {MESSAGE_BYTES} -e {MESSAGE_BYTES} -w 1 -c 0 -n 8"
        row = json.loads(ranks(lab, command, environment))["results"][0]["rows"][0]
        return float(row["out_of_place"]["busbw_gb_per_s"])

    return gb_per_s


def start_server(lab: Lab, ff: str, state: Path) -> subprocess.Popen[bytes]:
    """Starts a cluster on the first machine, with its files in `state`."""
    run(f"{ff} init {state} {lab.address(0)}")
    config = state / f"{lab.address(0)}.toml"
    config.write_text(config.read_text().replace("/etc/firefly", str(state)).replace("/var/lib/firefly", f"{state}/data"))
    command = f"{lab.inside(0)} {ff} serve --config {config}"
    return subprocess.Popen(command.split(), stderr=subprocess.DEVNULL)


def large_read(lab: Lab, ff: str, state: Path) -> Workload:
    with (state / "file").open("wb") as file:
        for _ in range(FILE_BYTES >> 20):
            file.write(os.urandom(1 << 20))
    for arguments in "status --wait", f"fs put {state}/file /file":
        run(f"{lab.inside(0)} {ff} --state {state} {arguments}")

    def gb_per_s(environment: dict[str, str]) -> float:
        start = time.monotonic()
        command = f"{lab.inside(1)} {ff} --state {state} fs cat /file"
        subprocess.run(command.split(), env={**os.environ, **environment}, stdout=subprocess.DEVNULL, check=True)
        return FILE_BYTES / 1e9 / (time.monotonic() - start)

    return gb_per_s


def compare(lab: Lab, workload: Workload, rounds: int) -> dict[str, dict[str, float]]:
    samples: dict[str, list[float]] = {}
    for _ in range(rounds):
        speeds = {}
        for mode, environment in MODES.items():
            cpu, sent = cpu_seconds(), sum(lab.sent())
            speeds[mode] = workload(environment)
            samples.setdefault(f"{mode}, GB/s", []).append(speeds[mode])
            samples.setdefault(f"{mode}, CPU s/GB", []).append((cpu_seconds() - cpu) * 1e9 / (sum(lab.sent()) - sent))
        samples.setdefault("encrypted / clear", []).append(speeds["encrypted"] / speeds["clear"])
    return {name: common.spread(values) for name, values in samples.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True, help="path of the ff binary")
    parser.add_argument("--gbit", type=float, nargs="+", default=[5], help="speeds of the link")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    ff, lab, scratch = os.path.abspath(args.ff), Lab(2), Path(tempfile.mkdtemp())
    server = start_server(lab, ff, scratch / "state")
    results = {}
    try:
        workloads = {"large read": large_read(lab, ff, scratch / "state"), "all-reduce": all_reduce(lab, ff)}
        # A limit cannot be lifted.
        for gbit in sorted(args.gbit):
            if gbit:
                lab.limit(gbit)
            for name, workload in workloads.items():
                results[f"{name}, {f'{gbit:g} Gbit/s' if gbit else 'unlimited'}"] = compare(lab, workload, args.rounds)
    finally:
        server.terminate()
        server.wait()
        lab.close()
        shutil.rmtree(scratch)
    head = ["workload", *next(iter(results.values()))]
    common.table("TLS", head, [[name, *map(common.text, result.values())] for name, result in results.items()])
    common.write(args.json, results)


if __name__ == "__main__":
    main()
