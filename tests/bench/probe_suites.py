"""Runs the tests of CPython and torch as jobs with and without the probe, and fails if an outcome differs."""

import argparse
import json
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from fault_jobs import POLL_SECONDS, SCRIPTS, Cluster

SUITES = ["cpython", "optimizers", "modules", "distributed"]


def outcomes(cluster: Cluster, python: str, suite: str, has_probe: bool) -> dict[str, str]:
    directory = cluster.directory / f"{suite}-{has_probe}"
    directory.mkdir()
    options = [f"--name={directory.name}", "--env=OMP_NUM_THREADS=1", *([] if has_probe else ["--no-probe"])]
    command = [python, SCRIPTS / "outside_tests.py", suite, directory / "outcomes"]
    cluster.run("ff", "job", "submit", *options, "--", *command, directory=directory)
    while not json.loads(cluster.run("ff", "job", "status", "--json", directory.name))["ended_unix_ms"]:
        time.sleep(POLL_SECONDS)
    if not (directory / "outcomes").exists():
        sys.exit(cluster.run("sh", "-c", f"ff job logs --tail 40 {directory.name} 2>&1"))
    result = json.loads((directory / "outcomes").read_text())
    if result["has_probe"] != has_probe:
        sys.exit(f"cannot compare {suite}: the probe was {'off' if has_probe else 'on'} at its end")
    return dict(result["outcomes"])


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ff", type=Path, required=True)
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the jobs, with its torch")
    parser.add_argument("--suites", nargs="+", choices=SUITES, default=SUITES)
    parser.add_argument("--port-base", type=int, default=27400)
    args, has_difference = parser.parse_args(), False
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(args.ff.resolve(), Path(directory))
        with cluster.running(args.port_base, slots=2):
            for suite in args.suites:
                ours, plain = (outcomes(cluster, args.python, suite, has_probe) for has_probe in (True, False))
                different = sorted(name for name in ours | plain if ours.get(name) != plain.get(name))
                counts = dict(Counter(result.partition(":")[0] for result in plain.values()))
                print(f"{suite}: {len(different)} of {len(plain)} differ; without the probe: {counts}", flush=True)
                for name in different:
                    print(f"  {name}: {ours.get(name)} instead of {plain.get(name)}", flush=True)
                has_difference |= bool(different)
    return has_difference


if __name__ == "__main__":
    sys.exit(main())
