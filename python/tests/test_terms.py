"""Text that users read has none of the terms that the glossary replaces."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

# Only phrases that are wrong in every context. CONTRIBUTING.md has the rules that a pattern cannot check.
REPLACED = {
    r"(give|gives|gave|giving) way": "be preempted, go offline or transfer leadership",
    r"(?<![-_/.`'\"(])\bfolders?\b(?![-_=`'\"}:(])": "directory",
    r"(?<![-`])\banew\b": "again",
    r"(no|more|enough|of|free|the) room\b": "space",
    r"\bmend(s|ed)?\b": "repair",
    r"\bmeta servers?\b": "metadata server",
    r"the release before": "the previous release",
    r"the one that leads": "the leader",
    r"processor time": "CPU time",
    r"\bpatience\b(?![_}:])": "timeout",
    r"stands? still": "stalls",
    r"\b(data|files|chunks) lie\b": "are stored",
    r"the way back": "rollback",
    r"\bby turns\b": "interleaved",
    r"\bplanted bug": "injected bug",
    r"\baccess lists?\b": "ACL",
}
TEST_FILE = re.compile(r"(^|/)\w*tests/|tests?\.rs$|/(testing|invariants)\.rs$")
RUST_TESTS = re.compile(r"#\[cfg\(test\)\]\s*mod \w+ \{.*", re.DOTALL)
RUST_TOKEN = re.compile(r"//[^\n]*|'\\?.'|\"((?:[^\"\\]|\\.)*)\"", re.DOTALL)


def rust_strings(source):
    """String literals of several words. A single word is a kept interface name, such as an alias or a JSON field."""
    return "\n".join(text for text in RUST_TOKEN.findall(RUST_TESTS.sub("", source)) if " " in text)


def replaced_terms(text):
    return [
        f"{match[0]!r}: write {standard!r}"
        for pattern, standard in REPLACED.items()
        for match in re.finditer(pattern, text, re.IGNORECASE)
    ]


def user_texts():
    """The manual, which includes all help and docstrings in its references; the web UI; and Rust's messages."""
    for page in [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]:
        if page.name != "glossary.md":
            yield page, re.sub(r"```python.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    for crate in (path.parent for pattern in ("*/Cargo.toml", "*/*/Cargo.toml") for path in ROOT.glob(pattern)):
        for file in (crate / "src").rglob("*"):
            if file.suffix in (".rs", ".html") and not TEST_FILE.search(str(file.relative_to(ROOT))):
                source = file.read_text(encoding="utf-8")
                yield file, rust_strings(source) if file.suffix == ".rs" else source


def test_user_texts_use_standard_terms():
    texts = dict(user_texts())
    assert ROOT / "cli/src/main.rs" in texts and ROOT / "docs/cli.md" in texts
    assert [f"{file.relative_to(ROOT)}: {term}" for file, text in texts.items() for term in replaced_terms(text)] == []


@pytest.mark.parametrize(
    ("source", "count"),
    [('bail!("the job gives way")', 1), ('// the job gives way\nlet quote = \'"\'; bail!("pass `--anew` for {folder}")', 0)],
)
def test_messages_are_checked_and_comments_are_not(source, count):
    assert len(replaced_terms(rust_strings(source))) == count
