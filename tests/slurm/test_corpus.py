"""Each case prints the same on Slurm and on Firefly, unless docs/slurm.md lists it."""

import dataclasses
import difflib
import json
import os
import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path

import pytest
from clusters import ROOT, Cluster, Pool, Result
from corpus import PRELUDE, SKIP_EXIT_CODE, documented_differences, normalise, read_cases

CASES = read_cases("cases/*.sh")
CASE_TIMEOUT = 240
RESULTS = ROOT / "target" / "slurm-test"

Runs = dict[tuple[str, str], Future[Result]]


def run_case(cluster: Cluster, name: str, reuse: bool) -> Result:
    script = PRELUDE + CASES[name]
    file = RESULTS / cluster.kind / f"{name}.json"
    if reuse and file.exists() and (saved := json.loads(file.read_text())).pop("script") == script:
        return Result(**saved)
    result = cluster.run(script, CASE_TIMEOUT)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"script": script, **dataclasses.asdict(result)}))
    return result


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest, ff: Path) -> Iterator[Runs]:
    """Starts all selected cases in the background, those that wait for a time limit first."""
    parameters = (item.callspec.params for item in request.session.items if hasattr(item, "callspec"))
    names = sorted({p["case"] for p in parameters if "case" in p}, key=lambda n: ("timeout=200" not in CASES[n], n))
    size = request.config.getoption("--clusters")
    with closing(Pool(None, size)) as slurm, closing(Pool(ff, size)) as firefly:
        pools = (("slurm", slurm, request.config.getoption("--reuse-slurm")), ("firefly", firefly, False))
        yield {(kind, name): pool.submit(run_case, name, reuse) for kind, pool, reuse in pools for name in names}


@pytest.mark.parametrize("case", CASES)
def test_case(case: str, runs: Runs, record_property: Callable[[str, object], None]) -> None:
    slurm, firefly = runs["slurm", case].result(), runs["firefly", case].result()
    if slurm.exit_code == SKIP_EXIT_CODE:
        (pytest.fail if os.environ.get("FIREFLY_REQUIRE_ALL") else pytest.skip)("Slurm needs cgroup v1 to limit memory")
    expected, actual = normalise(slurm), normalise(firefly)
    # Otherwise a case that is broken on both sides would count as identical.
    broken = "timeout" in expected or ("sbatch refused" in expected and not case.startswith("pasted-"))
    assert not broken, f"the case does not work on Slurm:\n{expected}{slurm.stderr}"

    record_property("identical", expected == actual)
    if case in documented_differences():
        assert expected != actual, "the difference is gone: remove it from docs/slurm.md"
    elif expected != actual:
        diff = "".join(difflib.unified_diff(expected.splitlines(True), actual.splitlines(True), "Slurm", "Firefly"))
        pytest.fail(f"undocumented difference:\n{CASES[case]}\n{diff}\n{firefly.stderr}", pytrace=False)


@pytest.mark.parametrize("case", [name for name in CASES if name.startswith("pasted-")])
def test_pasted_script_works_or_its_line_is_named(case: str, runs: Runs) -> None:
    result = runs["firefly", case].result()
    assert result.stdout == "nodes=2\n" or re.search(r"(line |job\.sh:)[123]\b", result.stderr), result


def test_documented_differences_are_cases() -> None:
    assert documented_differences() <= CASES.keys()
