"""The checkpoints and record files that earlier releases have stored still load."""

import subprocess
from pathlib import Path

import pytest
import torch
from firefly.checkpoint import Checkpoints
from firefly.data import Records

ARCHIVES = sorted((Path(__file__).resolve().parents[2] / "tests/data/checkpoints").iterdir())


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.name)
def test_a_stored_run_resumes(archive: Path, tmp_path: Path) -> None:
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    assert [len(sample) for sample in Records(tmp_path / "records")] == list(range(100, 150))
    for step in (7, 8):
        model = torch.nn.Linear(4, 3)
        state = {"model": model, "note": {"text": ""}}
        checkpoints = Checkpoints(tmp_path / "run", shadow=False)
        assert checkpoints.load(state) == step
        assert torch.equal(model.weight, torch.arange(12.0).view(3, 4))
        assert state["note"] == {"text": "kept"}
        checkpoints.save(step + 1, state)
        checkpoints.wait()
