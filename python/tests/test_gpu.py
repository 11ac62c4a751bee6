"""The tests in gpu/, run on the CUDA stand-in. They need a process of their own, because it must be preloaded."""

import os
import subprocess
import sys
from pathlib import Path

import firefly
import pytest
import torch

HERE = Path(__file__).parent

pytestmark = pytest.mark.skipif(not torch.version.cuda, reason="CPU build of torch: DEVICE TENSORS WERE NOT TESTED")


def run_on_stand_in(*arguments, **variables):
    command = [sys.executable, HERE / "cuda_standin", sys.executable, "-m", "pytest", "-q", *arguments]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    result = subprocess.run(command, check=False, env=os.environ | variables, text=True, **output)
    assert result.returncode == 0, result.stdout
    return result.stdout


@pytest.mark.parametrize("marks", ["not slow", pytest.param("slow", marks=pytest.mark.slow)])
def test_the_gpu_tests_pass_on_the_stand_in(marks):
    run_on_stand_in("-m", marks, HERE / "gpu")


def test_the_routes_of_nccl_calls_pass_on_the_stand_in():
    library = Path(firefly.__file__).with_name("libffnccl.so")
    assert "skipped" not in run_on_stand_in(HERE / "gpu/test_nccl_routes.py", LD_PRELOAD=str(library))


def test_this_machine_has_a_gpu():
    """With one, pytest also collects gpu/ directly."""
    if not os.path.exists("/dev/nvidiactl"):
        pytest.skip("no GPU: DEVICE TENSORS WERE NOT TESTED ON A GPU")
    subprocess.run([sys.executable, "-c", "import torch; assert torch.cuda.is_available()"], check=True)
