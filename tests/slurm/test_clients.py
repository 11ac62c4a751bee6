"""Slurm's clients, installed from their packages, work on Firefly. FIREFLY_CLIENT_RUNS repeats each scenario."""

import os
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path

import pytest
from clusters import HERE, ROOT, Cluster, Pool, Result
from corpus import PRELUDE, read_cases

SCENARIOS = read_cases("clients/scenarios.sh")
RUNS = int(os.environ.get("FIREFLY_CLIENT_RUNS", "1"))
SCENARIO_TIMEOUT = 400
# The clients need far more CPU time than the corpus.
MAX_CLUSTERS = 3
SETUP = f"""
export CLIENTS='{HERE}/clients' PATH='{ROOT}/.cache/clients/bin':$PATH
timeout={SCENARIO_TIMEOUT}
set -e
"""

Runs = dict[tuple[str, int], Future[tuple[Result, str]]]


def run_scenario(cluster: Cluster, name: str) -> tuple[Result, str]:
    """Also returns the ends of the jobs' output files."""
    result = cluster.run(f"{PRELUDE}{SETUP}{SCENARIOS[name]}echo passed\n", SCENARIO_TIMEOUT)
    files = sorted(file for pattern in ("*out", "*err", "*.log") for file in Path(result.directory).rglob(pattern))
    return result, "".join(f"\n== {file.name}\n{file.read_text(errors='replace')[-1500:]}" for file in files[:8])


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest) -> Iterator[Runs]:
    """Starts all selected scenarios in the background."""
    parameters = (item.callspec.params for item in request.session.items if hasattr(item, "callspec"))
    selected = [(p["scenario"], p["run"]) for p in parameters if "scenario" in p]
    size = min(MAX_CLUSTERS, request.config.getoption("--clusters"))
    binary = None if request.config.getoption("--on-slurm") else request.getfixturevalue("ff")
    with closing(Pool(binary, size)) as pool:
        yield {(name, run): pool.submit(run_scenario, name) for name, run in selected}


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("run", range(RUNS))
def test_client(scenario: str, run: int, runs: Runs) -> None:
    result, logs = runs[scenario, run].result()
    if not result.stdout.endswith("passed\n"):
        output = f"{result.stdout[-2000:]}{result.stderr[-3000:]}{logs}"
        pytest.fail(f"{scenario} ended with exit code {result.exit_code}:\n{output}", pytrace=False)
