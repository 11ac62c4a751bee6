"""Twenty shapes of work under `--on-hang restart`. Each job hangs once, and then does the same work in a healthy way."""

import argparse
import json
import runpy
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from fault_jobs import POLL_SECONDS, SCRIPTS, STUCK_SECONDS, Cluster


def run(cluster: Cluster, seconds: int, shape: str) -> tuple[bool, bool]:
    """Whether the hang was reported with its rank, and whether the job succeeded without a restart."""

    def status() -> Any:
        time.sleep(POLL_SECONDS)
        return json.loads(cluster.run("ff", "job", "status", "--json", shape))

    def is_over(job: Any) -> bool:
        return bool(job["ended_unix_ms"]) or len(job["attempts"]) > 1

    def hangs(job: Any) -> list[Any]:
        return [incident for incident in job["incidents"] if incident["kind"] == "hang"]

    directory = cluster.directory / shape
    directory.mkdir()
    with cluster.starts:
        options = [f"--name={shape}", "--ranks-per-node=3", "--on-hang=restart", "--env=OMP_NUM_THREADS=1"]
        command = [sys.executable, SCRIPTS / "shaped.py", shape, seconds]
        cluster.run("ff", "job", "submit", *options, "--", *command, directory=directory)
        while not (directory / "paused").exists():
            if is_over(status()):
                sys.exit(cluster.run("sh", "-c", f"ff job logs {shape} 2>&1"))
    start = (directory / "paused").stat().st_mtime
    while not (found := hangs(status())) and time.time() < start + STUCK_SECONDS:
        pass
    (directory / "released").touch()
    while not is_over(job := status()):
        pass
    if not job["ended_unix_ms"]:
        cluster.run("ff", "job", "stop", "--wait", shape)
    report = f"rank {found[0]['rank']} after {found[0]['detected_unix_ms'] / 1000 - start:.0f} s" if found else "missed"
    print(f"{shape}: hang: {report}; healthy work: {len(hangs(job)) - len(found)} reports, {job['state']}", flush=True)
    return bool(found) and found[0]["rank"] == 1, job["state"] == "succeeded" and len(job["attempts"]) == 1


def main() -> None:
    shapes = list(runpy.run_path(str(SCRIPTS / "shaped.py"))["SHAPES"])[::-1]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--shapes", nargs="+", choices=shapes, default=shapes)
    parser.add_argument("--seconds", type=int, default=360, help="the length of the healthy work")
    parser.add_argument("--parallel", type=int, default=10)
    parser.add_argument("--port-base", type=int, default=27600)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(args.ff.resolve(), Path(directory))
        with cluster.running(args.port_base, 3 * args.parallel), ThreadPoolExecutor(args.parallel) as pool:
            named, spared = map(sum, zip(*pool.map(partial(run, cluster, args.seconds), args.shapes)))
    print(f"of {len(args.shapes)} jobs, {named} had their hang named, and {spared} succeeded without a restart")


if __name__ == "__main__":
    main()
