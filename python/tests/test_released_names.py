"""The metrics and the protobuf messages of released versions still exist, with the same types and numbers."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASED = Path(__file__).parent / "released"

# The parts of each name: a metric's type and labels, a message's fields, an enum's values, or a service's methods.
Names = dict[str, list[str]]


def metrics(root: Path) -> Names:
    """From the reference page, which another test keeps current."""
    page = (root / "docs/metrics.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `(\w+)` \| (gauge|counter|histogram) \|(.*?)\|", page, re.MULTILINE)
    return {name: [kind, *re.findall(r"\w+", labels)] for name, kind, labels in rows}


def messages(root: Path) -> Names:
    found: Names = {}
    for file in sorted((root / "proto/proto/firefly").glob("*.proto")):
        source = re.sub(r"//.*|reserved [^;]*;", "", file.read_text(encoding="utf-8"))
        source = re.sub(r"oneof \w+ \{([^}]*)\}", r"\1", source)
        (package,) = re.findall(r"package ([\w.]+);", source)
        for name, body in re.findall(r"(?:message|enum|service) (\w+) \{([^}]*)\}", source):
            found[f"{package}.{name}"] = [" ".join(part.split()) for part in body.split(";") if part.strip()]
    return found


def lost(released: str, current: Names) -> list[str]:
    lines = (line.partition(":") for line in released.splitlines() if not line.startswith("#"))
    return [
        f"{name}: {part.strip()}"
        for name, _, parts in lines
        for part in parts.split(";")
        if name not in current or part.strip() not in ["", *current[name]]
    ]


@pytest.mark.parametrize("read", [metrics, messages])
def test_released_names_still_exist(read: Callable[[Path], Names]) -> None:
    lists = sorted(RELEASED.glob(f"{read.__name__}-*.txt"))
    assert lists
    assert [name for file in lists for name in lost(file.read_text(encoding="utf-8"), read(ROOT))] == []


def test_a_removed_name_or_a_changed_field_is_noticed() -> None:
    released = "Empty:\nFile: string name = 1; uint64 bytes = 2"
    assert lost(released, {"Empty": [], "File": ["string name = 1", "uint64 bytes = 2", "bool is_new = 3"]}) == []
    assert lost(released, {"File": ["string name = 1", "uint64 bytes = 3"]}) == ["Empty: ", "File: uint64 bytes = 2"]
