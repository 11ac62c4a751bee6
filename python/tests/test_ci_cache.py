"""CI's cache restores third-party builds, never our own, and never a damaged or outdated entry."""

import importlib.util
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

SPEC = importlib.util.spec_from_file_location("ci_cache", Path(__file__).resolve().parents[2] / "tests/ci_cache.py")
assert SPEC and SPEC.loader
ci_cache = importlib.util.module_from_spec(SPEC)
SPEC.loader.exec_module(ci_cache)

LOCK = 'name = "a-lib"\nversion = "1"\nsource = "registry"\n\nname = "ours"\nversion = "1"\ndependencies = []\n'
RLIB = "target/debug/build/a-lib/11/out/liba_lib-11.rlib"
TORCH = ".venv/lib/python3/site-packages/torch/__init__.py"
THIRD_PARTY = {
    RLIB,
    TORCH,
    "target/debug/build/a-lib/11/fingerprint/lib",
    "target/debug/build/a-lib/12/out/a.rs",
    ".venv/bin/mypy",
}
OURS = {
    "target/debug/ff",
    "target/debug/build/ours/22/out/libours-22.rlib",
    "target/debug/build/ours/22/fingerprint/lib",
    "target/debug/build/ours/23/run/stdout",
    ".venv/lib/python3/site-packages/firefly/__init__.py",
    ".venv/lib/python3/site-packages/firefly-names.pth",
}


@pytest.fixture(autouse=True)
def tool_versions(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    versions = ["1"]
    monkeypatch.setattr(ci_cache, "key", lambda *_: versions)
    return versions


def start(clone: Path) -> set[str]:
    """Begins a run in a new clone, and returns the restored files."""
    clone.mkdir()
    ci_cache.restore_all(clone, clone.parent / "cache")
    restored = {str(file.relative_to(clone)) for file in ci_cache.walk(clone)} - {".cache/ci-cache.json"}
    (clone / "Cargo.lock").write_text(LOCK)
    return restored


def finish(clone: Path, built: set[str], passed: bool = True) -> None:
    for file in (clone / name for name in built if not (clone / name).exists()):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!{clone}/.venv/bin/python\n")
    ci_cache.save_all(clone, clone.parent / "cache", passed)


@pytest.fixture
def filled(tmp_path: Path) -> Path:
    assert start(tmp_path / "first") == set()
    finish(tmp_path / "first", THIRD_PARTY | OURS)
    return tmp_path


def test_only_third_party_files_are_restored(filled: Path) -> None:
    assert start(filled / "second") == THIRD_PARTY
    assert (filled / "second" / RLIB).stat().st_mtime_ns == (filled / "first" / RLIB).stat().st_mtime_ns
    for clone in ("first", "second"):
        assert (filled / clone / ".venv/bin/mypy").read_text() == f"#!{filled / clone}/.venv/bin/python\n"


@pytest.mark.parametrize(
    "damage",
    [
        lambda entry: (entry / "files/build/a-lib/11/out/liba_lib-11.rlib").write_text("other"),
        lambda entry: (entry / "files/build/a-lib/11/out/liba_lib-11.rlib").unlink(),
        lambda entry: (entry / "files/build/libours-22.rlib").touch(),
        lambda entry: (entry / "record.json").write_text("{"),
        lambda entry: (entry / "record.json").write_text("[]"),
        lambda entry: shutil.rmtree(entry / "files"),
    ],
)
def test_a_damaged_entry_is_replaced(filled: Path, damage: Callable[[Path], object]) -> None:
    damage(filled / "cache/crates")
    assert start(filled / "second") == {TORCH, ".venv/bin/mypy"}
    finish(filled / "second", THIRD_PARTY | OURS)
    assert start(filled / "third") == THIRD_PARTY


def test_other_tools_restore_nothing(filled: Path, tool_versions: list[str]) -> None:
    tool_versions[0] = "2"
    assert start(filled / "second") == set()


def test_use_does_not_postpone_expiry(filled: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now + 0.6 * ci_cache.MAX_AGE_SECONDS)
    assert start(filled / "second") == THIRD_PARTY
    finish(filled / "second", OURS)
    monkeypatch.setattr(time, "time", lambda: now + 1.2 * ci_cache.MAX_AGE_SECONDS)
    assert start(filled / "third") == set()


def test_a_failed_run_discards_the_restored_environment(filled: Path) -> None:
    start(filled / "second")
    finish(filled / "second", OURS, passed=False)
    assert start(filled / "third") == THIRD_PARTY - {TORCH, ".venv/bin/mypy"}


def test_an_incomplete_environment_is_not_saved(tmp_path: Path) -> None:
    start(tmp_path / "first")
    finish(tmp_path / "first", {TORCH}, passed=False)
    assert start(tmp_path / "second") == set()


def test_an_oversized_entry_is_not_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ci_cache, "MAX_ENTRY_BYTES", 10)
    start(tmp_path / "first")
    finish(tmp_path / "first", THIRD_PARTY | OURS)
    assert start(tmp_path / "second") == set()


def test_existing_directories_are_neither_replaced_nor_saved(filled: Path) -> None:
    shutil.rmtree(filled / "cache")
    ci_cache.restore_all(filled / "first", filled / "cache")
    finish(filled / "first", set())
    assert (filled / "first/target/debug/ff").exists()
    assert start(filled / "second") == set()
