"""Child processes that run a user's script for `check`, which changes the state of its process for good."""

import gc
import math
import multiprocessing
import os
import runpy
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from multiprocessing.connection import Connection, wait
from typing import Any

import firefly.scale

from .plan import Plan, PlanError

__all__ = ["Finished", "ScriptError", "in_subprocesses", "resolve_plan", "run_script"]


class Finished(BaseException):
    """Ends a script after the steps that were wanted. It is not an `Exception`, which the script might catch."""


class ScriptError(Exception):
    """A script that failed or was refused. The message is for the user."""


def resolve_plan(override: str | None, own: str | Plan | None, ranks: int | None) -> Plan:
    """Returns the plan of the command line or else of the script, for `ranks` or the fewest ranks that it allows."""
    plan = Plan.parse(override or (str(own) if own is not None else os.environ.get("FIREFLY_PLAN", "")))
    dp = plan.dp or math.lcm(plan.ep, plan.copies)
    return plan.for_ranks(ranks or dp * plan.tensor_ranks * plan.pp)


def run_script(script: str, arguments: Sequence[str], start: Callable[..., Any]) -> bool:
    """Runs a script with `start` in place of `firefly.scale.start`. Returns whether `Finished` ended it."""
    firefly.scale.start = start
    sys.argv = [script, *arguments]
    sys.path.insert(0, os.path.dirname(os.path.abspath(script)))
    try:
        runpy.run_path(script, run_name="__main__")
    except Finished:
        return True
    except SystemExit as error:
        if error.code:
            raise
    return False


def in_subprocesses(*functions: Callable[[], Any]) -> list[Any]:
    """Runs the functions concurrently, each in a child process. The first failure ends all and raises `ScriptError`."""
    context = multiprocessing.get_context("fork")
    children = {}
    try:
        for function in functions:
            receive, send = context.Pipe(duplex=False)
            process = context.Process(target=_child, args=(function, send))
            process.start()
            send.close()
            children[receive] = process
        results: dict[Any, Any] = {}
        while pending := [pipe for pipe in children if pipe not in results]:
            pipe: Any = wait(pending)[0]
            try:
                results[pipe] = pipe.recv()
            except EOFError:
                children[pipe].join()
                raise ScriptError(f"the script exited with code {children[pipe].exitcode}") from None
            if isinstance(results[pipe], ScriptError):
                raise results[pipe]
        return [results[pipe] for pipe in children]
    finally:
        for process in children.values():
            process.kill()
            process.join()


def _child(function: Callable[[], Any], send: Connection) -> None:
    # Collecting the parent's garbage could join threads that do not exist here, such as those of a store.
    gc.freeze()
    try:
        # The script's output would show placeholder values, or appear once per rank.
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
            result = function()
    except PlanError as error:
        result = ScriptError(f"refused: {error}")
    except BaseException:  # noqa: BLE001 - a script can raise anything
        result = ScriptError(traceback.format_exc())
    send.send(result)
    # Stay until the parent ends this process: an exit would fail the ranks that are still in a collective.
    wait([multiprocessing.parent_process().sentinel])  # type: ignore[union-attr]
    os._exit(0)
