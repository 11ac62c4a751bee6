"""The tests in gpu/, run on the CUDA stand-in. They need a process of their own, because it must be preloaded."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

HERE = Path(__file__).parent

pytestmark = pytest.mark.skipif(not torch.version.cuda, reason="CPU build of torch: DEVICE TENSORS WERE NOT TESTED")


@pytest.mark.parametrize("marks", ["not slow", pytest.param("slow", marks=pytest.mark.slow)])
def test_the_gpu_tests_pass_on_the_stand_in(marks):
    command = [sys.executable, HERE / "cuda_standin", sys.executable, "-m", "pytest", "-q", "-m", marks, HERE / "gpu"]
    result = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert result.returncode == 0, result.stdout


def test_this_machine_has_a_gpu():
    """With one, pytest also collects gpu/ directly."""
    if not os.path.exists("/dev/nvidiactl"):
        pytest.skip("no GPU: DEVICE TENSORS WERE NOT TESTED ON A GPU")
    subprocess.run([sys.executable, "-c", "import torch; assert torch.cuda.is_available()"], check=True)
