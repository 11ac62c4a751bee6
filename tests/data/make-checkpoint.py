"""Stores a checkpoint and a record file with the installed release of `firefly`: make-checkpoint.py NAME"""

import shutil
import sys
import tempfile
from pathlib import Path

import torch
from firefly.checkpoint import Checkpoints
from firefly.data import write_records

model = torch.nn.Linear(4, 3)
model.weight.data = torch.arange(12.0).view(3, 4)
with tempfile.TemporaryDirectory() as directory:
    checkpoints = Checkpoints(Path(directory, "run"), shadow=False)
    checkpoints.save(7, {"model": model, "note": {"text": "kept"}})
    checkpoints.wait()
    write_records(Path(directory, "records"), (bytes(length) for length in range(100, 150)))
    shutil.make_archive(str(Path(__file__).parent / "checkpoints" / sys.argv[1]), "xztar", directory)
