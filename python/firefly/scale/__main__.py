"""The command line: `python -m firefly.scale check train.py --plan "dp=8 tp=2"`."""

import argparse
import sys

from .check import check, verify


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m firefly.scale", description="Training on any number of ranks.")
    commands = parser.add_subparsers(dest="command", required=True)
    one = commands.add_parser(
        "check",
        help="estimate the memory and communication of a plan on this machine",
        description="Dry-runs two steps of a training script as one rank, without computing anything, and reports "
        "memory and bytes sent. Rejects what a real run would reject.",
    )
    one.add_argument("script", help="a script that uses firefly.scale; unknown arguments are passed to it")
    one.add_argument("--plan", help="overrides the script's plan")
    one.add_argument("--ranks", type=int, help="number of ranks (default: the product of the plan's sizes)")
    one.add_argument(
        "--verify",
        nargs="?",
        const=3,
        type=int,
        metavar="STEPS",
        help="instead, train STEPS real steps (default: 3) under the plan and in one process, and name the first "
        "parameter that differs",
    )
    given, arguments = parser.parse_known_args()
    if given.verify is not None:
        if given.verify < 1:
            parser.error("--verify needs at least one step")
        return verify(given.script, arguments, given.plan, given.ranks, given.verify)
    return check(given.script, arguments, given.plan, given.ranks)


if __name__ == "__main__":
    sys.exit(main())
