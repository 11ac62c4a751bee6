"""The product's source files, without tests, benchmarks, simulators and examples.

To count their lines at some commits: python python/tests/product.py 9a669be HEAD
"""

import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import rust_source

ROOT = Path(__file__).resolve().parents[2]
TEST_CRATES = {"sim", "scheduler/sim", "tests"}
OTHER_SOURCES = (
    "agent/probe/**/*.py",
    "python/setup.py",
    "python/firefly*/**/*.py",
    "python/csrc/*",
    "scheduler/server/page/*.js",
    "proto/**/*.proto",
)


def sources(root: Path) -> Iterator[tuple[Path, str]]:
    """Each file with its text, in which test code is blanked."""
    for crate in sorted(set(rust_source.crates(root)) - TEST_CRATES):
        for file in sorted(rust_source.product_files(root / crate)):
            yield file, rust_source.without_tests(file.read_text(encoding="utf-8"))
    for pattern in OTHER_SOURCES:
        for file in sorted(root.glob(pattern)):
            if "examples" not in file.relative_to(root).parts and not file.is_symlink():
                yield file, file.read_text(encoding="utf-8")


def lines_at(commit: str) -> Counter[str]:
    """The lines that are not blank, for each top-level directory."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    lines: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        for file, text in sources(Path(directory)):
            lines[file.relative_to(directory).parts[0]] += sum(bool(line.strip()) for line in text.splitlines())
    return lines


def print_lines(commits: list[str]) -> None:
    counts = [lines_at(commit) for commit in commits]
    rows = [("", commits)]
    rows += [(name, [str(count[name]) for count in counts]) for name in sorted(set().union(*counts))]
    rows += [("total", [str(count.total()) for count in counts])]
    for name, cells in rows:
        print(f"{name:12}" + "".join(f"{cell:>12}" for cell in cells))


if __name__ == "__main__":
    print_lines(sys.argv[1:] or ["HEAD"])
