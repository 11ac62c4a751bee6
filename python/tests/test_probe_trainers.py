"""The probe with real trainers and launchers, in processes that start as those of a job do."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import probed
import pytest
from probe_trainers import DELAY
from probed import UNKNOWN, own_time

pytestmark = pytest.mark.slow


def python(directory, *arguments):
    command = [sys.executable, *map(str, arguments)]
    environment = probed.environment(directory)
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=900, check=False)


@pytest.mark.parametrize("trainer", ["transformers", "lightning", "deepspeed-2", "deepspeed-3"])
def test_steps_checkpoints_and_waits_of_a_trainer(tmp_path, trainer):
    if not importlib.util.find_spec(trainer.split("-")[0]):
        pytest.skip(f"{trainer} is not installed")
    result = python(tmp_path, Path(__file__).with_name("probe_trainers.py"), trainer, tmp_path)
    assert result.returncode == 0, result.stderr
    results = sorted(probed.statuses(tmp_path), key=lambda status: (status.resumed_step, status.rank))
    assert [(status.resumed_step, status.steps) for status in results] == [(0, 6), (0, 6), (4, 2), (4, 2)]
    fast, slow = results[:2]
    for status in (fast, slow):
        assert status.checkpoint_steps in (4, 6) and status.non_finite_step == UNKNOWN
        assert [number for number, sample in enumerate(status.samples[1:], 2) if sample.other] == [5]
        assert min(status.data, status.checkpoint, status.evaluation) > 0 and status.flags == probed.HAS_EXITED
    assert fast.workload == slow.workload and own_time(slow) - own_time(fast) > DELAY / 3
    logged = {"transformers": {"loss", "learning_rate", "grad_norm", "gradient norm"}, "lightning": {"val_loss"}}
    assert logged.get(trainer, set()) <= set(probed.values(tmp_path))


def test_lightning_saves_at_a_signal_although_its_ranks_are_at_different_points(tmp_path):
    if not importlib.util.find_spec("lightning"):
        pytest.skip("lightning is not installed")
    result = python(tmp_path, Path(__file__).with_name("probe_trainers.py"), "lightning-preempted", tmp_path)
    saved = [(status.steps, status.checkpoint_steps) for status in probed.statuses(tmp_path)]
    assert saved == [(3, 3)] * 2, result.stderr


def test_lightning_handles_a_signal_after_its_last_batch(tmp_path):
    if not importlib.util.find_spec("lightning"):
        pytest.skip("lightning is not installed")
    result = python(tmp_path, Path(__file__).with_name("probe_trainers.py"), "lightning-late", tmp_path)
    assert result.returncode == 0, result.stderr


HYDRA_SCRIPT = """
import hydra, torch

@hydra.main(version_base=None)
def main(config):
    raise ValueError("bad label")

main()
"""


def test_an_exception_that_hydra_catches_is_recorded(tmp_path):
    pytest.importorskip("hydra")
    (tmp_path / "train.py").write_text(HYDRA_SCRIPT)
    result = python(tmp_path, tmp_path / "train.py", f"hydra.run.dir={tmp_path}/run")
    assert result.returncode == 1 and "HYDRA_FULL_ERROR" in result.stderr and "probe" not in result.stderr
    [failure] = [status.details["failure"] for status in probed.statuses(tmp_path)]
    assert (failure["exception"], failure["location"]) == ("ValueError: bad label", "train.py:6 in main")


SCRIPT = """
import os
from safetensors.torch import save_file
import torch
import torch.distributed as dist

def main(rank, directory):
    dist.init_process_group("gloo", init_method=f"file://{directory}/store", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.Adam(model.parameters())
    for step, batch in enumerate(torch.utils.data.DataLoader(torch.ones(8, 4), num_workers=1)):
        assert (rank, step) != (1, 3), "the cause"
        model(batch).sum().backward()
        optimizer.step()
        save_file(model.state_dict(), f"{directory}/{rank}.safetensors")

if __name__ == "__main__":
    if "TORCHELASTIC_RUN_ID" in os.environ:
        main(int(os.environ["RANK"]), os.path.dirname(__file__))
    else:
        torch.multiprocessing.spawn(main, (os.path.dirname(__file__),), nprocs=2)
"""
TORCHRUN = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]


@pytest.mark.parametrize("launcher", [TORCHRUN, []], ids=["torchrun", "spawn"])
def test_only_the_first_exception_below_a_launcher_is_no_follow_up(tmp_path, launcher):
    pytest.importorskip("safetensors")
    (tmp_path / "train.py").write_text(SCRIPT)
    assert python(tmp_path, *launcher, tmp_path / "train.py").returncode == 1
    results = probed.statuses(tmp_path)
    assert [(status.rank, status.steps) for status in results if status.last_progress] == [(0, 3), (1, 3)]
    [first] = [status for status in results if status.details.get("failure", {}).get("is_communication") is False]
    assert (first.rank, first.checkpoint_steps, first.details["failure"]["location"]) == (1, 3, "train.py:12 in main")
