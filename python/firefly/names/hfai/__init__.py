"""A replacement for `hfai`: HAI's preemption functions, built on `firefly.job`."""

from . import client
from .client import (
    EXP_PRIORITY,
    get_whole_life_state,
    go_suspend,
    receive_suspend_command,
    set_priority,
    set_watchdog_time,
    set_whole_life_state,
)

__all__ = [
    "EXP_PRIORITY",
    "client",
    "get_whole_life_state",
    "go_suspend",
    "receive_suspend_command",
    "set_priority",
    "set_watchdog_time",
    "set_whole_life_state",
]


def __getattr__(name: str) -> object:
    raise AttributeError(
        f"hfai.{name} is not available: Firefly provides only the functions of {client.__name__}; see docs/moving.md"
    )
