"""The command `python -m firefly.data`, which packs a directory of files and verifies packed samples."""

import argparse
import os
import sys
from collections.abc import Iterator

from .data_records import Records, write_records

__all__ = ["main"]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m firefly.data", description="Packed samples: docs/data.md")
    commands = parser.add_subparsers(dest="command", required=True)
    pack = commands.add_parser("pack", help="pack all files of a directory, sorted by name")
    pack.add_argument("folder", metavar="directory")
    pack.add_argument("out", help="the file to write")
    check = commands.add_parser("check", help="read all samples and verify their checksums")
    check.add_argument("path", help="a file, or a directory with all parts of a data set")
    chosen = parser.parse_args(arguments)
    try:
        if chosen.command == "pack":
            if os.path.realpath(chosen.out).startswith(os.path.join(os.path.realpath(chosen.folder), "")):
                raise ValueError(f"{chosen.out}: is inside the directory being packed; choose another path")
            number = write_records(chosen.out, _files(chosen.folder), _named)
            print(f"{chosen.out}: {number} samples")
        else:
            records = Records(chosen.path)
            records.check()
            print(f"{chosen.path}: {len(records)} samples, no corruption")
    except (OSError, ValueError) as error:
        print(f"firefly.data: {error}", file=sys.stderr)
        return 1
    return 0


def _files(folder: str) -> Iterator[tuple[str, str]]:
    """Yields the relative and the full path of every file below a directory."""

    def fail(error: OSError) -> None:
        raise error

    for parent, folders, names in os.walk(folder, onerror=fail):
        folders.sort()
        links = [name for name in folders if os.path.islink(os.path.join(parent, name))]
        for name in sorted(names + links):
            path = os.path.join(parent, name)
            if not os.path.isfile(path):
                raise ValueError(f"{path}: cannot be packed: it is not a regular file")
            yield os.path.relpath(path, folder), path


def _named(file: tuple[str, str]) -> bytes:
    name, path = file
    with open(path, "rb") as opened:
        return os.fsencode(name) + b"\0" + opened.read()
