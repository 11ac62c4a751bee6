"""Submits jobs and reads their results, through the command `ff`. It works without torch.

    from firefly.client import submit

    jobs = [submit(["python", "train.py", "--lr", lr], gpus=1, time_limit="2h") for lr in (1e-3, 3e-4)]
    for job in jobs:
        job.wait()
        print(job.id, job.results()[0]["metrics"]["loss"]["min"])
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

__all__ = ["Job", "JobError", "submit"]

# These options take a list in one value, whereas the others are repeated.
_COMMA_SEPARATED = ("group", "gpu_type")


class JobError(RuntimeError):
    """A request was refused, or a job did not succeed. The message has the cause."""


def _ff_job(*arguments: str, env: Mapping[str, str | None] | None = None, timeout: float | None = None) -> Any:
    """The JSON that a command prints. `wait` also prints it with the exit code of a job that has failed."""
    return json.loads(_output(*arguments, env=env, timeout=timeout))


def _output(*arguments: str, env: Mapping[str, str | None] | None = None, timeout: float | None = None) -> str:
    ff = shutil.which("ff")
    if ff is None:
        raise JobError("cannot reach the scheduler: the command `ff` is not in PATH; install it, or add its directory")
    done = subprocess.run(
        [ff, "--json", "job", *arguments],
        env={name: value for name, value in {**os.environ, **(env or {})}.items() if value is not None},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if not done.stdout:
        last = done.stderr.rstrip().rpartition("\n")[2]
        cause = json.loads(last)["error"] if last.startswith("{") else f"exit code {done.returncode}: {last}"
        raise JobError(f"`ff job {arguments[0]}` failed: {cause}")
    sys.stderr.write(done.stderr)
    return done.stdout


@dataclass(frozen=True)
class Job:
    """A job or an array. `Job("j17")` refers to one that exists."""

    id: str

    def __str__(self) -> str:
        return self.id

    def status(self) -> dict[str, Any]:
        """What `ff --json job status` shows, such as `state`, `reason` and `exit_code`."""
        return _ff_job("status", self.id)

    def wait(self, timeout: float | None = None) -> dict[str, Any]:
        """Waits for the job's end, and returns its status.

        Raises `JobError` unless it has succeeded, and `TimeoutError` after `timeout` seconds. The job then continues.
        """
        try:
            [status] = _ff_job("wait", self.id, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"job {self.id} has not ended within {timeout} s, and continues") from None
        if status["state"] != "succeeded":
            raise JobError(f"job {self.id} {status['state']}: {status['reason']}; see `ff job logs {self.id}`")
        return status

    def results(self) -> list[dict[str, Any]]:
        """The `arguments` and the logged `metrics` so far, as one entry for each job of an array."""
        return _ff_job("results", self.id)

    def stop(self) -> None:
        """Stops the job, and waits for its end."""
        _ff_job("stop", "--wait", self.id)


def submit(command: Sequence[object], *, env: Mapping[str, object] | None = None, **options: object) -> Job:
    """Submits a command, which runs without a shell.

    `options` are those of `ff job submit`, such as `nodes=2`, `memory="64GiB"`, `suspendable=True` or `after=[job]`.
    The job gets this process's environment, and `env` in addition. A value of None removes a variable.
    """
    if isinstance(command, str):
        raise TypeError(f"the command must be a list of words, not the text {command!r}; use shlex.split")
    # The values travel in the environment, because other users can read a command line.
    variables = {name: None if value is None else str(value) for name, value in (env or {}).items()}
    flags = _flags({**options, "env": [name for name, value in variables.items() if value is not None]})
    return Job(_ff_job("submit", *flags, "--", *map(str, command), env=variables)["job"])


def _check_options(env: object = None, **options: object) -> None:
    """Refuses options that `submit` could not parse. It needs no scheduler, because `ff` stops at `--help`."""
    _output("submit", *_flags(options), "--help")


def _flags(options: Mapping[str, object]) -> list[str]:
    flags = []
    for name, given in options.items():
        flag = "--" + name.replace("_", "-")
        values = given if isinstance(given, list | tuple) else [given]
        if len(values) > 1 and name in _COMMA_SEPARATED:
            values = [",".join(map(str, values))]
        flags += [flag if v is True else f"{flag}={v}" for v in values if v is not None and v is not False]
    return flags
