"""The package installs from a wheel, a git URL and a source archive, and works outside the checkout."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import firefly
import pytest
import torch

ROOT = Path(__file__).resolve().parents[2]
INSTALLED = Path(firefly.__file__).parent
# A stand-in that copies the installed extension: compiling takes a minute, and the installation has tested it.
COMPILER = f"""#!/bin/sh
while [ "$1" != -o ]; do shift; done
cp "{INSTALLED}"/_C.*.so "$2"
"""


def run(*command, **options):
    done = subprocess.run(command, check=False, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


def without_compiling(tmp_path):
    compiler = tmp_path / "c++"
    compiler.write_text(COMPILER)
    compiler.chmod(0o755)
    environment = os.environ | {"FIREFLY_LIB_DIR": str(INSTALLED), "CXX": str(compiler), "TMPDIR": str(tmp_path)}
    environment.pop("PYTHONPATH", None)
    return environment


def new_environment(tmp_path):
    """Returns the interpreter, the package directory and the pip command of a virtual environment that has torch."""
    fresh = tmp_path / "venv"
    venv.create(fresh, symlinks=True)
    packages = next(fresh.glob("lib/python*/site-packages"))
    (packages / "torch.pth").write_text(sysconfig.get_path("purelib"))
    python = fresh / "bin" / "python"
    return python, packages, [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", str(python)]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["wheel", "git"])
def test_an_installed_package_runs_the_first_example(way, tmp_path):
    environment = without_compiling(tmp_path)
    python, packages, pip = new_environment(tmp_path)
    options = ["--no-build-isolation", "--no-deps"]

    what = f"git+file://{ROOT}#subdirectory=python"
    if way == "wheel":
        # A copy, since building leaves files behind.
        run("cp", "-r", ROOT / "python", ROOT / "reduce", tmp_path)
        run(*pip, "wheel", *options, "-w", tmp_path, tmp_path / "python", env=environment)
        what = str(next(tmp_path.glob("firefly_cluster-*.whl")))
        assert "+torch{}.{}-".format(*torch.__version__.split(".")) in what
        environment |= {"CXX": "false", "FIREFLY_LIB_DIR": "nowhere"}
    run(*pip, "install", *options, "--ignore-installed", what, env=environment)

    place = run(python, "-c", "import firefly; print(firefly.__file__)", cwd=tmp_path, env=environment)
    assert Path(place.strip()).is_relative_to(packages)
    example = ["-m", "firefly.examples.gpt", "--steps", "2", "--batch", "4", "--checkpoints", tmp_path / "state"]
    assert "\n2 steps, " in run(python, *example, cwd=tmp_path, env=environment)

    if way == "wheel":
        (packages / "firefly" / "_build.py").write_text('TORCH_VERSION = "1.13.1"\n')
        load = [python, "-c", "from firefly.backend import _native; _native()"]
        refused = subprocess.run(load, check=False, capture_output=True, text=True, cwd=tmp_path, env=environment)
        assert "Run `pip install 'torch==1.13.*'`" in refused.stderr


@pytest.mark.slow
def test_a_source_archive_has_all_that_its_build_needs(tmp_path):
    run("cp", "-r", ROOT / "python", ROOT / "reduce", tmp_path)
    run(sys.executable, "setup.py", "sdist", "-d", tmp_path, cwd=tmp_path / "python")
    source = next(tmp_path.glob("firefly_cluster-*.tar.gz"))
    packed = {Path(name).name for name in run("tar", "-tf", source).splitlines() if "/csrc/" in name}
    assert packed >= {"ffreduce.h", *os.listdir(ROOT / "python" / "csrc")}
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    run(*pip, "wheel", "--no-build-isolation", "--no-deps", "-w", tmp_path, source, env=without_compiling(tmp_path))
    assert list(tmp_path.glob("firefly_cluster-*.whl"))


WITHOUT_BACKEND = """
import importlib.metadata, torch
from firefly import job, scale
from firefly.checkpoint import Checkpoints
from firefly.data import Batches, Records, write_records

print(importlib.metadata.version("firefly-cluster"))
job.report_progress(1)
write_records("records", [b"a", b"b"])
assert sorted(next(iter(Batches(Records("records"), 2)))) == [b"a", b"b"]
checkpoints, state = Checkpoints("state"), {"weights": torch.ones(3)}
checkpoints.save(7, state)
checkpoints.wait()
state["weights"].zero_()
assert checkpoints.load(state) == 7 and state["weights"].all()
try:
    scale.start()
except ImportError as error:
    print(error)
run = scale.start(backend="gloo")
run.shard(torch.nn.Linear(1, 1), torch.optim.SGD, torch.nn.functional.mse_loss)
run.step((torch.ones(2, 1), torch.ones(2, 1)))
"""


@pytest.mark.slow
def test_jobs_data_and_checkpoints_need_no_compiler(tmp_path):
    environment = without_compiling(tmp_path) | {"CXX": str(tmp_path / "missing")}
    python, packages, pip = new_environment(tmp_path)
    source = shutil.copytree(ROOT / "python", tmp_path / "source", ignore=shutil.ignore_patterns("*.so", "_build.py"))
    run(*pip, "install", "--no-build-isolation", "--no-deps", "--ignore-installed", source, env=environment)
    assert {file.name for file in packages.glob("firefly/*.so")} == {"libffcheckpoint.so", "libffnccl.so"}
    output = run(python, "-c", WITHOUT_BACKEND, cwd=tmp_path, env=environment)
    assert "+nobackend" in output and "built without a C++ compiler" in output
