"""Tests of deploy/constraints.txt, and of its use by deploy/setup.sh."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]


def pins(file: str, python: str) -> dict[str, str]:
    entries = map(Requirement, re.findall(r"^\w.*", (ROOT / file).read_text(), re.MULTILINE))
    return {
        canonicalize_name(entry.name): str(entry.specifier)
        for entry in entries
        if not entry.marker or entry.marker.evaluate({"python_full_version": f"{python}.0"})
    }


@pytest.mark.parametrize("python", ["3.10", "3.11", "3.12", "3.13"])
def test_every_requested_package_is_pinned(python: str) -> None:
    groups = re.findall(r"^\w+_packages=\((.*)\)", (ROOT / "deploy/setup.sh").read_text(), re.MULTILINE)
    assert groups and set(" ".join(groups).split()) <= set(pins("deploy/constraints.txt", python))


@pytest.mark.parametrize(("installed", "expected"), [("1.0", "2.0"), ("1.0+cpu", "1.0+cpu"), ("0.9", "0.9")])
@pytest.mark.slow
def test_new_pins_are_installed_once_and_keep_a_custom_torch(tmp_path: Path, installed: str, expected: str) -> None:
    (tmp_path / "deploy").mkdir()
    setup = shutil.copy(ROOT / "deploy/setup.sh", tmp_path / "deploy")
    programs = tmp_path / ".venv/bin"
    programs.mkdir(parents=True)
    for name, script in {"python": f"echo {installed}", "uv": 'echo "$*" >> calls'}.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    for version in ("1.0", "1.0", "2.0"):
        (tmp_path / "deploy/constraints.txt").write_text(f"numpy=={version}\ntorch=={version}\n")
        subprocess.run([setup, "torch"], check=True)
    assert (tmp_path / "calls").read_text().count("-c .venv/constraints.txt") == 2
    assert (tmp_path / ".venv/constraints.txt").read_text().split()[:2] == ["numpy==2.0", f"torch=={expected}"]
