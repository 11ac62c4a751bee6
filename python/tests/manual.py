"""Checks of the manual: links, anchors, the table of contents, and searchable headings. Needs no torch."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`]*`")
HEADING = re.compile(r"^#+ +(.*)$", re.MULTILINE)
LINK_TARGET = re.compile(r"\]\(([^)\s]+)\)")
URL = re.compile(r"[a-z]+:")
PAGE_REFERENCE = re.compile(r"(?<![\w/])docs/[\w-]+\.md(?:#[\w-]+)?")


def prose(page: Path) -> str:
    """The page without its code blocks, in which a `#` is a comment and not a heading."""
    return CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))


def headings(page: Path) -> list[str]:
    return HEADING.findall(prose(page))


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub and mdBook generate. A repeated heading gets the suffix -1, -2 and so on."""
    counts = Counter(re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings(page))
    return {f"{slug}-{repeat}" if repeat else slug for slug, count in counts.items() for repeat in range(count)}


def relative_links(page: Path) -> list[str]:
    targets = LINK_TARGET.findall(CODE_SPAN.sub("", prose(page)))
    return [target for target in targets if not URL.match(target)]


def link_error(file: Path, anchor: str) -> str | None:
    if not file.exists():
        return "no such file"
    if anchor and file.suffix == ".md" and anchor not in anchors(file):
        return "no such heading"
    return None


def broken_links(pages: Iterable[Path]) -> Iterator[str]:
    for page in pages:
        for link in relative_links(page):
            path, _, anchor = link.partition("#")
            if error := link_error(page.parent / path if path else page, anchor):
                yield f"{page.name}: {link}: {error}"


def broken_references(root: Path, sources: Iterable[Path]) -> Iterator[str]:
    """Pages and sections that comments, messages and alerts name, but that do not exist."""
    for source in sources:
        for reference in PAGE_REFERENCE.findall(source.read_text(encoding="utf-8", errors="replace")):
            path, _, anchor = reference.partition("#")
            if error := link_error(root / path, anchor):
                yield f"{source.relative_to(root)}: {reference}: {error}"


def unlisted_pages(pages: Iterable[Path], contents: Path) -> list[str]:
    listed = {(contents.parent / link.partition("#")[0]).resolve() for link in relative_links(contents)}
    return [page.name for page in pages if page.resolve() not in listed]


def has_heading(page: Path, term: str) -> bool:
    return any(term.lower() in heading.lower() for heading in headings(page))
