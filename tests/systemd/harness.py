"""Helpers for the tests under systemd and Kubernetes."""

import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

Subject = TypeVar("Subject")

TIMEOUT_SECONDS = 120


def attempt(*command: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, input=stdin, capture_output=True, text=True, errors="replace", check=False, timeout=TIMEOUT_SECONDS
    )


def run(*command: str | Path, stdin: str = "") -> str:
    """The output of a command that must succeed."""
    result = attempt(*command, stdin=stdin)
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


def eventually(what: str, condition: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.5)


@contextmanager
def in_background(step: Callable[[], None]) -> Iterator[None]:
    """Repeats a step in a thread. Its exception is raised at the end of the block."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            step()

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            thread.result()


def run_tests(subject: Subject, tests: Sequence[Callable[[Subject], None]], diagnose: Callable[[], str]) -> None:
    """Runs the tests in order, and exits. Each builds on the state of the previous ones, even if those failed."""
    failed = []
    for test in tests:
        started = time.monotonic()
        try:
            test(subject)
        except (AssertionError, OSError, subprocess.TimeoutExpired):
            failed.append(test.__name__)
            print(traceback.format_exc(), diagnose(), sep="\n")
        result = "FAILED" if test.__name__ in failed else "ok"
        print(f"test {test.__name__} ... {result} ({time.monotonic() - started:.0f} s)")
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
