"""A replacement for `hfai.client`: preemption, and the state that a job leaves for its next attempt.

As in HAI, `timeout` limits a call's duration, and `raise_exception` turns a failure into an exception.
"""

import os
import shutil
import subprocess
from enum import IntEnum

from firefly import job
from firefly._logging import get_logger

__all__ = [
    "EXP_PRIORITY",
    "get_whole_life_state",
    "go_suspend",
    "receive_suspend_command",
    "set_priority",
    "set_watchdog_time",
    "set_whole_life_state",
]

_log = get_logger("firefly.hfai")


class EXP_PRIORITY(IntEnum):
    """HAI's priorities, which have the same values in Firefly. AUTO is normal priority."""

    EXTREME_HIGH = 50
    VERY_HIGH = 40
    HIGH = 30
    ABOVE_NORMAL = 20
    NORMAL = 10
    UNDER_NORMAL = 8
    BELOW_NORMAL = 5
    LOW = 0
    AUTO = -1


def _job() -> str | None:
    return os.environ.get("FIREFLY_JOB_ID")


def _failed(what: str, raise_exception: bool) -> bool:
    if raise_exception:
        raise RuntimeError(what)
    _log.warning("%s", what)
    return False


def receive_suspend_command(timeout: int = 500, raise_exception: bool = False) -> bool:
    """Whether the job should save and call `go_suspend`. It is True only on the first node."""
    return os.environ.get("GROUP_RANK", "0") == "0" and job.should_suspend()


def go_suspend(timeout: int = 500, raise_exception: bool = False) -> None:
    """Terminates the job on all nodes, to resume later. Returns only if the job is not being preempted."""
    if not job.leave():
        _failed("go_suspend: the job is not being preempted, so it continues", raise_exception)


def get_whole_life_state() -> int | None:
    """Returns the value set by the previous attempt or the job file, or None outside a job."""
    if _job() is None:
        return None
    return job.resume_step() or int(os.environ.get("MARSV2_WHOLE_LIFE_STATE") or 0)


def set_whole_life_state(state: int, timeout: int = 500, raise_exception: bool = True) -> bool:
    """Stores a number for the next attempt. It is shown as the job's saved step."""
    if _job() is None:
        return False
    if os.environ.get("GROUP_RANK", "0") != "0":
        return _failed("set_whole_life_state: only the job's first node can set it", raise_exception)
    job.saved(state)
    return True


def set_watchdog_time(seconds: int) -> dict[str, object] | None:
    """Has no effect, because Firefly does not kill jobs that write no logs."""
    if _job() is None:
        return None
    message = "there is no log watchdog; use `ff run --progress-timeout` to detect stalled steps"
    _log.warning("set_watchdog_time: %s", message)
    return {"success": 1, "msg": message}


def set_priority(priority: int, timeout: int = 500, raise_exception: bool = False) -> bool:
    """Changes the job's priority, as `ff job priority` does."""
    number = _job()
    if number is None:
        return False
    ff = shutil.which("ff")
    if ff is None:
        return _failed("set_priority: the command ff is not in $PATH", raise_exception)
    wanted = "normal" if priority == EXP_PRIORITY.AUTO else str(int(priority))
    try:
        done = subprocess.run(
            [ff, "job", "priority", f"j{number}", wanted], check=False, capture_output=True, text=True, timeout=timeout
        )
    except subprocess.TimeoutExpired:
        return _failed(f"set_priority: `ff job priority` timed out after {timeout} s", raise_exception)
    return done.returncode == 0 or _failed(f"set_priority: {done.stderr.strip()}", raise_exception)
