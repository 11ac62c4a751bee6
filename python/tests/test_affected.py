"""The tests that `make check` selects for a change."""

import runpy
from pathlib import Path

import pytest

AFFECTED = runpy.run_path(str(Path(__file__).resolve().parents[2] / "tests/affected.py"))


@pytest.mark.parametrize(
    ("file", "selected", "omitted"),
    [
        ("fs3/meta/src/lib.rs", "=fs3-meta =firefly-sim |trash| test_fsspec.py", "=fs3-core =firefly-reduce |arrays|"),
        ("fs3/meta/tests/all/main.rs", "=fs3-meta", "=firefly-sim python-dev"),
        ("fs3/backup/schedule/src/lib.rs", "=firefly-recovery-core =fs3-meta", "=fs3-core"),
        ("agent/src/lib.rs", "=firefly-agent |jobs|", "=fs3-meta |coherence|"),
        ("reduce/src/lib.rs", "=firefly-reduce-ffi test_collectives.py", "=fs3-meta |trash|"),
        ("Cargo.lock", "=firefly-types |trash| |jobs| test_collectives.py", ""),
        ("tests/tests/all/coherence/names.rs", "(coherence)", "test_data.py"),
        ("python/firefly/__init__.py", "test_collectives.py |training", "=fs3-meta"),
        ("python/tests/test_collectives.py", "test_collectives.py", "nextest"),
        ("python/tests/test_deleted.py", "test_docs.py", "test_deleted.py"),
        ("docs/tutorial-researcher.md", "test_docs.py test_tutorials.py", "nextest"),
    ],
)
def test_selection(file, selected, omitted):
    text = " ".join(word for command in AFFECTED["commands"]([file], AFFECTED["workspace"]()) for word in command)
    assert [name for name in selected.split() if name not in text] == []
    assert [name for name in omitted.split() if name in text] == []
