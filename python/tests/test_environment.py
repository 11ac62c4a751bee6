"""The reference of environment variables names exactly those that the product uses."""

import re
from collections.abc import Iterable

import product
import rust_source

# The acceptance report lists all variables with this prefix. It is no variable itself.
PREFIXES = {"FIREFLY_REDUCE_"}


def differences(reference: str, sources: Iterable[str]) -> list[str]:
    """A source uses a variable if a string starts with its name. `FIREFLY_PORT_<NAME>` documents a prefix."""
    used = {name for text in sources for name in re.findall(r"[\"'](FIREFLY_[A-Z0-9_]+)", text)} - PREFIXES
    first_cells = re.findall(r"^\|[^|]*", reference, re.MULTILINE)
    listed = set(re.findall(r"`(FIREFLY_[A-Z0-9_]+)", "".join(first_cells)))
    missing = [f"{name} has no row in docs/environment.md" for name in sorted(used - listed)]
    return missing + [f"{name} is in docs/environment.md, but not used" for name in sorted(listed - used)]


def test_the_reference_matches_the_source() -> None:
    reference = (product.ROOT / "docs/environment.md").read_text(encoding="utf-8")
    assert differences(reference, (text for _, text in product.sources(product.ROOT))) == []


def test_differences_are_reported_in_both_directions() -> None:
    reference = "| `FIREFLY_A`, `FIREFLY_PORT_<NAME>` | Unlike `FIREFLY_NEW` |\n| `FIREFLY_GONE` | |\n"
    rust = 'f("FIREFLY_A", "FIREFLY_PORT_"); // FIREFLY_GONE\n#[cfg(test)]\nfn g() { f("FIREFLY_TEST") }'
    assert differences(reference, [rust_source.without_tests(rust), "os.environ['FIREFLY_NEW']"]) == [
        "FIREFLY_NEW has no row in docs/environment.md",
        "FIREFLY_GONE is in docs/environment.md, but not used",
    ]
