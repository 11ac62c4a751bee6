"""Options and the summary line of the tests in this directory."""

import os
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--binary", type=lambda path: Path(path).resolve(), help="the ff binary to test")
    parser.addoption("--clusters", type=int, default=6, help="clusters of each kind that run cases concurrently")
    parser.addoption("--reuse-slurm", action="store_true", help="reuse Slurm's last output for unchanged cases")
    parser.addoption("--seed", type=int, default=1, help="the seed of the generated submissions")
    parser.addoption("--submissions", type=int, default=500, help="the number of generated submissions")
    parser.addoption("--on-slurm", action="store_true", help="run the clients on Slurm, to validate their tests")


def pytest_configure() -> None:
    if os.geteuid() != 0:
        raise pytest.UsageError("cannot create the clusters' namespaces without root: run the tests as root")


@pytest.fixture(scope="session")
def ff(pytestconfig: pytest.Config) -> Path:
    return pytestconfig.getoption("--binary") or pytest.exit("no ff binary to test: pass --binary=FILE")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    identical = [value for report in reports for key, value in report.user_properties if key == "identical"]
    if identical:
        same, total = identical.count(True), len(identical)
        terminalreporter.write_line(f"identical to Slurm: {same} of {total} cases ({same / total:.1%})")
    for key, value in (entry for report in reports for entry in report.user_properties):
        if key == "verdicts":
            terminalreporter.write_line(f"generated submissions: {value}")
