"""A cache of third-party build results, outside the clone. `.ci/run` calls it before and after `make test`.

    ci_cache.py restore
    ci_cache.py save EXIT_CODE

The cache is `firefly-ci` in XDG_CACHE_HOME or in `~/.cache`, and may be deleted at any time. An entry that is damaged,
too old or made by other tools is discarded. No entry holds a compiled crate or an installed package of this project.
"""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

# Unused versions of crates accumulate in an entry until it expires.
MAX_AGE_SECONDS = 7 * 24 * 3600
MAX_ENTRY_BYTES = 10 << 30


@dataclass(frozen=True)
class Entry:
    name: str
    # The entry's place in the clone.
    directory: str
    # Commands whose output must be the same as when the entry was saved.
    key_commands: tuple[str, ...]
    # Selects the paths to save, given the clone and the entry's directory. It selects none of an incomplete directory.
    select: Callable[[Path, Path], list[Path]]
    # Its files are only ever replaced, so hard links are safe. It is saved once, and a failed run discards it.
    is_environment: bool = False


def walk(directory: Path) -> Iterator[Path]:
    """All files and symbolic links below a directory."""
    for parent, directories, files in os.walk(directory):
        yield from (Path(parent, name) for name in files)
        yield from (path for name in directories if (path := Path(parent, name)).is_symlink())


def third_party_crates(clone: Path, directory: Path) -> list[Path]:
    """Cargo keeps all files of a package in one directory. It still checks each unit's fingerprint before reuse."""
    lock = (clone / "Cargo.lock").read_text(encoding="utf-8")
    packages = re.findall(r'^name = "(.+)"\nversion = .*\n(source = )?', lock, re.MULTILINE)
    names = {name for name, source in packages if source} - {name for name, source in packages if not source}
    return [file for name in sorted(names) for file in walk(directory / "build" / name)]


def third_party_packages(_clone: Path, directory: Path) -> list[Path]:
    ours = list(directory.glob("lib/*/site-packages/firefly*"))
    # `make test` installs our package last, so without it the environment may be incomplete.
    if not ours:
        return []
    prefixes = tuple(map(str, ours))
    return [file for file in walk(directory) if not str(file).startswith(prefixes)]


ENTRIES = (
    Entry("crates", "target/debug", ("rustc -vV", "cc --version", "protoc --version"), third_party_crates),
    Entry(
        "python",
        ".venv",
        ("python3 -c 'import sys; print(sys.base_prefix, sys.version)'", "cksum deploy/setup.sh deploy/constraints.txt"),
        third_party_packages,
        is_environment=True,
    ),
    # mypy compares the hash of each source file before it reuses a result.
    Entry("mypy", ".mypy_cache", (), lambda _clone, directory: list(walk(directory))),
)


def key(entry: Entry, clone: Path) -> list[str]:
    return [
        subprocess.run(command, shell=True, cwd=clone, check=False, capture_output=True, text=True).stdout
        for command in entry.key_commands
    ]


def checksum(directory: Path) -> int:
    total = 0
    for path in sorted(walk(directory), key=str):
        total = zlib.crc32(os.fsencode(f"{path.relative_to(directory)} {path.lstat().st_mode}"), total)
        if path.is_symlink():
            total = zlib.crc32(os.fsencode(os.readlink(path)), total)
            continue
        with path.open("rb") as file:
            while block := file.read(1 << 20):
                total = zlib.crc32(block, total)
    return total


def copy(files: list[Path], source: Path, destination: Path, link: bool) -> None:
    """Keeps modification times, on which cargo and Python's byte code rely."""
    destination.mkdir(parents=True)
    for file in files:
        new = destination / file.relative_to(source)
        new.parent.mkdir(parents=True, exist_ok=True)
        if link:
            try:
                os.link(file, new, follow_symlinks=False)
                continue
            except OSError:
                link = False
        shutil.copy2(file, new, follow_symlinks=False)


def remove(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)


def relocate_scripts(environment: Path, old: str, new: str) -> None:
    """The scripts of a virtual environment name its interpreter by an absolute path."""
    for script in (environment / "bin").iterdir():
        if not script.is_symlink() and script.is_file() and b"\0" not in (text := script.read_bytes()):
            mode = script.stat().st_mode
            script.unlink()
            script.write_bytes(text.replace(os.fsencode(old), os.fsencode(new)))
            script.chmod(mode)


def restore(entry: Entry, clone: Path, cache: Path) -> float:
    """Returns the time at which the entry was first saved. Raises an error if the entry cannot be used."""
    record = json.loads((cache / entry.name / "record.json").read_text(encoding="utf-8"))
    if not 0 <= time.time() - record["created"] <= MAX_AGE_SECONDS:
        raise ValueError("it has expired")
    if record["key"] != key(entry, clone):
        raise ValueError("it was made with other tools or settings")
    files, partial, destination = cache / entry.name / "files", clone / ".cache/ci-partial", clone / entry.directory
    remove(partial)
    try:
        copy(list(walk(files)), files, partial, link=entry.is_environment)
        if checksum(partial) != record["checksum"]:
            raise ValueError("its checksum is wrong")
        if entry.is_environment:
            relocate_scripts(partial, record["directory"], str(destination))
        destination.parent.mkdir(exist_ok=True)
        partial.rename(destination)
    finally:
        remove(partial)
    return record["created"]


def save(entry: Entry, clone: Path, cache: Path, created: float) -> None:
    source, partial = clone / entry.directory, cache / "partial"
    files = entry.select(clone, source)
    if not files:
        raise ValueError(f"the run did not complete {entry.directory}")
    remove(cache / entry.name)
    if sum(file.lstat().st_size for file in files) > MAX_ENTRY_BYTES:
        raise ValueError(f"it exceeds {MAX_ENTRY_BYTES >> 30} GiB")
    remove(partial)
    try:
        copy(files, source, partial / "files", link=entry.is_environment)
        record = {"created": created, "key": key(entry, clone), "directory": str(source)}
        record["checksum"] = checksum(partial / "files")
        (partial / "record.json").write_text(json.dumps(record), encoding="utf-8")
        partial.rename(cache / entry.name)
    finally:
        remove(partial)


def state_file(clone: Path) -> Path:
    """Names the entries whose directories the run began without. Restored ones have the time of their creation."""
    return clone / ".cache/ci-cache.json"


def restore_all(clone: Path, cache: Path) -> None:
    state_file(clone).unlink(missing_ok=True)
    state: dict[str, float | None] = {}
    # A directory that exists already is a developer's own, and is neither replaced nor saved.
    for entry in (entry for entry in ENTRIES if not os.path.lexists(clone / entry.directory)):
        state[entry.name] = None
        if not (cache / entry.name).exists():
            print(f"cache: no entry for {entry.directory}")
            continue
        try:
            state[entry.name] = restore(entry, clone, cache)
            print(f"cache: restored {entry.directory}")
        except (OSError, ValueError, KeyError, TypeError) as error:
            remove(cache / entry.name)
            print(f"cache: discarded the entry for {entry.directory}: {error}")
    state_file(clone).parent.mkdir(exist_ok=True)
    state_file(clone).write_text(json.dumps(state), encoding="utf-8")


def save_all(clone: Path, cache: Path, passed: bool) -> None:
    state = json.loads(state_file(clone).read_text(encoding="utf-8"))
    for entry in (entry for entry in ENTRIES if entry.name in state):
        created = state[entry.name]
        if created and entry.is_environment:
            # The cause may be a damaged environment, which a new installation would replace.
            if not passed:
                remove(cache / entry.name)
                print(f"cache: discarded the entry for {entry.directory}: the run failed")
            continue
        try:
            save(entry, clone, cache, created or time.time())
            print(f"cache: saved {entry.directory}")
        except (OSError, ValueError) as error:
            print(f"cache: did not save {entry.directory}: {error}")


def main() -> None:
    clone = Path(__file__).resolve().parents[1]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "firefly-ci"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        match sys.argv[1:]:
            case ["restore"]:
                restore_all(clone, cache)
            case ["save", exit_code]:
                save_all(clone, cache, passed=exit_code == "0")
            case _:
                sys.exit(__doc__)
    print(f"cache: {sys.argv[1]} took {time.process_time():.0f} s of CPU time in {cache}")


if __name__ == "__main__":
    main()
