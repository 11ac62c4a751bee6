"""`make check`: runs the lint and the tests that the changes since a commit can affect, the quickest first."""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
END_TO_END = "tests/tests/all"
# The programs and libraries that end-to-end and Python tests run.
PRODUCTS = {"firefly-cli", "firefly-reduce-ffi", "firefly-checkpoint", "firefly-nccl"}
BUILD_FILES = r"Cargo\.(toml|lock)|rust-toolchain\.toml|\.(cargo|config)/.*|tests/(cargo|rustc-and-clippy)\.sh"
# They read the source or the manual, so any change can fail them.
SOURCE_TESTS = {f"python/tests/test_{name}.py" for name in ("docs", "environment", "structure", "terms")}
# A test of the whole product uses a part if its source has one of these words. Other directories affect all such tests.
JOB_WORDS = r"job|\"run\"|ff run|sbatch|srun|agent|scheduler|quickstart|tutorial"
WORDS = {
    "fs3": r"fs3|mount|\"fs\"|ff fs|storage|backup|quickstart|tutorial",
    "scheduler": JOB_WORDS,
    "agent": JOB_WORDS,
    "reduce": r"reduce|torch|train|quickstart|tutorial",
    "python": r"python|import ",
}


@dataclass(frozen=True)
class Crate:
    name: str
    directory: str
    dependencies: frozenset[str]
    test_dependencies: frozenset[str]


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def workspace() -> list[Crate]:
    return [
        Crate(
            package["name"],
            str(Path(package["manifest_path"]).parent.relative_to(ROOT)),
            frozenset(other["name"] for other in package["dependencies"] if other["kind"] != "dev"),
            frozenset(other["name"] for other in package["dependencies"]),
        )
        for package in json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))["packages"]
    ]


def affected_crates(file: str, crates: list[Crate]) -> tuple[set[str], set[str]]:
    """The crates whose libraries a file is part of, and those whose tests it can affect."""
    if re.fullmatch(BUILD_FILES, file):
        return {crate.name for crate in crates}, {crate.name for crate in crates}
    owners = [crate for crate in crates if file.startswith(f"{crate.directory}/")]
    if not owners:
        return set(), set()
    owner = max(owners, key=lambda crate: len(crate.directory))
    if re.match("(tests|benches|examples)/", file.removeprefix(f"{owner.directory}/")):
        return set(), {owner.name}
    libraries = {owner.name}
    while new := {crate.name for crate in crates if crate.dependencies & libraries} - libraries:
        libraries |= new
    return libraries, libraries | {crate.name for crate in crates if crate.test_dependencies & libraries}


def matching(files: str, patterns: set[str]) -> set[str]:
    words = re.compile("|".join(patterns) or "(?!)", re.IGNORECASE)
    return {str(file.relative_to(ROOT)) for file in ROOT.glob(files) if words.search(file.read_text(encoding="utf-8"))}


def commands(changed: Iterable[str], crates: list[Crate]) -> Iterator[list[str]]:
    packages: set[str] = set()
    patterns: set[str] = set()
    rust_tests: set[str] = set()
    python_tests: set[str] = set()
    for file in changed:
        libraries, tested = affected_crates(file, crates)
        packages |= tested - {"firefly-features"}
        path = Path(file)
        if libraries & PRODUCTS or re.match(r"python/(firefly|csrc|setup|pyproject)", file):
            patterns.add(WORDS.get(path.parts[0], "."))
        elif file.startswith("tests/src/") or file == f"{END_TO_END}/main.rs":
            rust_tests |= matching(f"{END_TO_END}/**/*.rs", {"."})
        elif file.startswith(END_TO_END):
            module = Path(path.relative_to(END_TO_END).parts[0]).stem
            rust_tests |= {file} | matching(f"{END_TO_END}/**/*.rs", {rf"(crate|super)::{module}\b"})
        elif file.startswith("python/tests/"):
            module = Path(path.parts[2]).stem
            python_tests |= matching("python/tests/test_*.py", {"." if module == "conftest" else rf"\b{module}\b"})
            python_tests |= matching(file, {"def test_"})
        elif path.suffix != ".rs":
            # A page, a script or data: the tests that name it.
            patterns.add(re.escape(path.name))
    rust_tests |= matching(f"{END_TO_END}/**/*.rs", patterns)
    python_tests = (python_tests | matching("python/tests/test_*.py", patterns)) - SOURCE_TESTS

    pytest = [".venv/bin/python", "-m", "pytest", "-q", "-m", "not slow"]
    nextest = ["tests/cargo.sh", "nextest", "run", "--no-tests=pass"]
    yield ["cargo", "fmt", "--all", "--check"]
    yield ["tests/lint-python.sh"]
    yield [*pytest, *sorted(SOURCE_TESTS)]
    if packages:
        selection = [f"--package={name}" for name in sorted(packages)]
        yield ["tests/cargo.sh", "build", "--all-targets", *selection]
        yield [*nextest, *selection, "-E", "!(package(firefly-tests) & kind(test))"]
    if rust_tests or python_tests:
        yield ["deploy/setup.sh", "servers", "containers"]
        yield ["make", "python-dev", "digits"]
        yield ["tests/cargo.sh", "build", "--package=fs3-ring"]
    if rust_tests:
        modules = "|".join(sorted({Path(Path(file).relative_to(END_TO_END).parts[0]).stem for file in rust_tests}))
        yield [*nextest, "--package=firefly-tests", "--test=all", "-E", f"test(/^({modules})::/)"]
    if python_tests:
        yield [*pytest, *sorted(python_tests)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base", help="the commit to compare the working tree with")
    parser.add_argument("--dry-run", action="store_true", help="only print the commands")
    args = parser.parse_args()
    try:
        changed = output("git", "diff", "-z", "--name-only", "--no-renames", "--merge-base", args.base, "--")
    except subprocess.CalledProcessError:
        sys.exit(f"cannot list the changes since '{args.base}': name a commit, as in `make check BASE=origin/main`")
    changed += output("git", "ls-files", "-z", "--others", "--exclude-standard")
    os.environ.setdefault("PROPTEST_RNG_SEED", "1")
    for command in commands(filter(None, changed.split("\0")), workspace()):
        print(f"+ {shlex.join(command)}", flush=True)
        if not args.dry_run and subprocess.run(command, cwd=ROOT, check=False).returncode != 0:
            sys.exit(f"failed: {shlex.join(command)}")


if __name__ == "__main__":
    main()
