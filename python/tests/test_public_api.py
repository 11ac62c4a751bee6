"""The Python API of released versions still works, and the reference page is current."""

import inspect
import os
import pkgutil
from pathlib import Path

import public_api
import pytest

ROOT = Path(__file__).resolve().parents[2]
RELEASED = [line for line in (Path(__file__).parent / "released_api.txt").read_text().splitlines() if line[0] != "#"]


def check_released(line):
    """Raises unless the name exists and takes the released parameters, by keyword and in their released order."""
    (path, *positional), keywords = (part.split() for part in line.partition(" * ")[::2])
    item = pkgutil.resolve_name(path)
    if positional or keywords:
        current = inspect.signature(item)
        current = current.replace(parameters=[p for p in current.parameters.values() if p.name != "self"])
        bound = current.bind(*positional, **{name: name for name in keywords}).arguments
        assert {name: bound.get(name) for name in positional} == {name: name for name in positional}


@pytest.mark.parametrize("line", RELEASED, ids=lambda line: line.split()[0])
def test_released_name_still_works(line):
    check_released(line)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("textwrap.gone", AttributeError),
        ("textwrap.indent prefix text", AssertionError),
        ("textwrap.indent text prefix * gone", TypeError),
        ("textwrap.indent text", TypeError),
    ],
)
def test_a_removed_name_or_changed_signature_is_noticed(line, error):
    check_released("textwrap.indent text prefix * predicate")
    with pytest.raises(error):
        check_released(line)


def test_reference_page_is_current():
    page, expected = ROOT / "docs" / public_api.PAGE, public_api.reference_page(ROOT)
    if os.environ.get("FIREFLY_WRITE_DOCS"):
        page.write_text(expected, encoding="utf-8")
    assert page.read_text(encoding="utf-8") == expected, "run this test with FIREFLY_WRITE_DOCS=1"
