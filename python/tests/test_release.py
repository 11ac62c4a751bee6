"""The build settings and version numbers of a release agree with each other."""

import re
import subprocess
from pathlib import Path

import firefly
import pytest

tomllib = pytest.importorskip("tomllib")

ROOT = Path(__file__).resolve().parents[2]
WORKSPACE = tomllib.loads((ROOT / "Cargo.toml").read_text())


def test_packages_inherit_no_lower_optimisation_level():
    release, dist = (WORKSPACE["profile"][name] for name in ("release", "dist"))
    settings = [dist, *release["package"].values(), *dist.get("package", {}).values()]
    assert {one["opt-level"] for one in settings} == {3}


def test_every_part_has_the_same_version():
    version = WORKSPACE["workspace"]["package"]["version"]
    assert tomllib.loads((ROOT / "python/pyproject.toml").read_text())["project"]["version"] == version
    assert firefly.__version__ == version
    manifests = "".join(file.read_text() for file in (ROOT / "deploy/kubernetes").glob("*.yaml"))
    assert set(re.findall(r"image: firefly:(\S+)", manifests)) == {version}
    assert f"| {version} |" in (ROOT / "docs/upgrades.md").read_text()


def test_release_notes_exist_and_have_absolute_links() -> None:
    script, url = ROOT / "deploy/release/notes.sh", "https://example.org/manual"
    notes = subprocess.check_output([script, WORKSPACE["workspace"]["package"]["version"], url], text=True)
    assert "\n## " not in notes and not re.search(r"\]\((?!https://)", notes)
    assert subprocess.run([script, "0.0.0", url], check=False).returncode == 1
