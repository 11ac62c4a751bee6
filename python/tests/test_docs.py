"""The manual's links resolve, its pages are listed, and common searches find a heading."""

import os
from pathlib import Path

import manual
import pytest

ROOT = Path(__file__).resolve().parents[2]
SUMMARY = ROOT / "docs" / "SUMMARY.md"
PAGES = sorted(set(SUMMARY.parent.glob("*.md")) - {SUMMARY})
GENERATED_PAGES = ("cli", "configuration", "metrics", "python-api")
MAX_PAGES = 60
MAX_WORDS = 80_000

# What a new user searches for, and the page that must answer under a heading with that term.
SEARCHES = {
    "API reference": "design.md",
    "authentication": "security.md",
    "dashboard": "page.md",
    "decommission": "deployment.md",
    "disaster recovery": "recovery.md",
    "disk space": "disk-space.md",
    "environment variables": "environment.md",
    "failover": "high-availability.md",
    "FAQ": "status.md",
    "firewall": "lab-setup.md",
    "glossary": "glossary.md",
    "gradient accumulation": "scale.md",
    "health check": "nodes.md",
    "high availability": "high-availability.md",
    "latency": "benchmarks.md",
    "mixed precision": "scale.md",
    "non-goals": "status.md",
    "ports": "lab-setup.md",
    "preemption": "jobs.md",
    "quorum": "high-availability.md",
    "rolling upgrade": "upgrades.md",
    "sizing": "lab-setup.md",
    "snapshot": "snapshots.md",
    "throughput": "benchmarks.md",
    "troubleshooting": "troubleshooting.md",
}


def source_files() -> list[Path]:
    """Walks the tree instead of asking git, so that it also works in an exported archive."""
    found: list[Path] = []
    for directory, children, files in os.walk(ROOT):
        children[:] = [name for name in children if not name.startswith((".", "target", "build", "__pycache__"))]
        found += (Path(directory, name) for name in files if not name.endswith((".so", ".png")))
    # This file names missing pages on purpose.
    return [file for file in found if file.is_file() and file != Path(__file__).resolve()]


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text, encoding="utf-8")
    return path


def test_links_resolve() -> None:
    assert list(manual.broken_links([*ROOT.glob("*.md"), *ROOT.glob("*/README.md"), SUMMARY, *PAGES])) == []


def test_pages_named_in_source_exist() -> None:
    sources = source_files()
    assert ROOT / "deploy" / "monitoring" / "alerts.yml" in sources
    assert list(manual.broken_references(ROOT, sources)) == []


def test_every_page_is_listed() -> None:
    assert manual.unlisted_pages(PAGES, SUMMARY) == []


def test_the_manual_stays_short() -> None:
    written = [page for page in PAGES if page.stem not in GENERATED_PAGES]
    assert len(PAGES) <= MAX_PAGES
    assert sum(len(page.read_text(encoding="utf-8").split()) for page in written) <= MAX_WORDS


@pytest.mark.parametrize(("term", "page"), SEARCHES.items())
def test_search_finds_a_heading(term: str, page: str) -> None:
    assert manual.has_heading(ROOT / "docs" / page, term)


def test_broken_links_are_reported(tmp_path: Path) -> None:
    write(tmp_path / "other.md", "# The `ff up` command\n\n## Twice\n\n## Twice\n\n```sh\n# comment\n```\n")
    page = write(
        tmp_path / "page.md",
        "# Top\n\n[a](#top) [b](other.md#the-ff-up-command) [c](other.md#twice-1) [d](https://example.org/x.md)\n"
        "`list[0](code)` [wrapped\ntext](gone.md) ![image](gone.png) [e](other.md#comment) [f](#twice)\n",
    )
    assert list(manual.broken_links([page])) == [
        "page.md: gone.md: no such file",
        "page.md: gone.png: no such file",
        "page.md: other.md#comment: no such heading",
        "page.md: #twice: no such heading",
    ]


def test_broken_references_are_reported(tmp_path: Path) -> None:
    write(tmp_path / "docs" / "page.md", "# Disk full\n")
    source = write(tmp_path / "main.rs", "// See docs/page.md#disk-full, docs/page.md#disk-slow and docs/gone.md.\n")
    assert list(manual.broken_references(tmp_path, [source])) == [
        "main.rs: docs/page.md#disk-slow: no such heading",
        "main.rs: docs/gone.md: no such file",
    ]


def test_unlisted_pages_are_reported(tmp_path: Path) -> None:
    contents = write(tmp_path / "SUMMARY.md", "- [Listed](listed.md)\n")
    assert manual.unlisted_pages([tmp_path / "listed.md", tmp_path / "new.md"], contents) == ["new.md"]


def test_a_term_outside_headings_is_not_found(tmp_path: Path) -> None:
    page = write(tmp_path / "page.md", "# Failover\n\nQuorum.\n\n```sh\n# latency\n```\n")
    assert [term for term in ("failover", "quorum", "latency") if manual.has_heading(page, term)] == ["failover"]
