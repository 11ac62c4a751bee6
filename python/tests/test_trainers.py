"""The tests in trainers/, run in the environment that `deploy/setup.sh trainers` creates."""

import os
import subprocess
import sys
from pathlib import Path

import firefly
import pytest

HERE = Path(__file__).resolve().parent
PYTHON = HERE.parents[1] / ".cache/trainers/bin/python"


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_third_party_trainers_have_the_losses_of_their_usual_backend(device):
    if not PYTHON.exists() and os.environ.get("FIREFLY_REQUIRE_ALL") != "1":
        pytest.skip("THIRD-PARTY TRAINERS WERE NOT TESTED: run `deploy/setup.sh trainers`")
    launcher = [sys.executable, HERE / "cuda_standin"] if device == "cuda" else []
    command = [*launcher, PYTHON, "-m", "pytest", "-q", HERE / "trainers" / device]
    preload = {"LD_PRELOAD": str(Path(firefly.__file__).with_name("libffnccl.so"))} if device == "cuda" else {}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    result = subprocess.run(command, check=False, env=os.environ | preload, text=True, **output)
    assert result.returncode == 0, result.stdout


@pytest.mark.slow
def test_the_probe_with_third_party_trainers():
    if not PYTHON.exists() and os.environ.get("FIREFLY_REQUIRE_ALL") != "1":
        pytest.skip("THIRD-PARTY TRAINERS WERE NOT TESTED: run `deploy/setup.sh trainers`")
    command = [PYTHON, "-m", "pytest", "-q", HERE / "test_probe_trainers.py", HERE / "test_probe_results.py"]
    result = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert result.returncode == 0, result.stdout
