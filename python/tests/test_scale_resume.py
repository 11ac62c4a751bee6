"""Resumption: a stopped run continues at the same sample, under any plan, with the same losses."""

import os

import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from harness import run
from scale_models import Transformer, adamw, loss, texts
from test_job import Shim

DATA, SIZE, EPOCHS = texts(20), 8, 2


def train(plan, path, stop=None, dropout=0.0, control=None):
    """Returns (losses, steps, learning rate) of a run that is left or preempted after `stop` steps in all."""
    running = scale.start(plan)
    _, optimizer = running.shard(Transformer(dropout), adamw, loss)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
    losses = []
    try:
        batches = running.batches(DATA, SIZE, epochs=EPOCHS, checkpoints=path, every=2, also={"schedule": schedule})
        for batch in batches:
            losses.append(running.step(batch).item())
            schedule.step()
            if len(losses) == stop:
                if control is None:
                    break
                control()
    except SystemExit as leave:
        assert leave.code == 0 and control is not None
    return losses, running.steps, optimizer.param_groups[0]["lr"]


def test_a_run_resumes_under_another_plan(tmp_path):
    whole = run(1, lambda rank: train("", None))[0]
    assert len(whole[0]) == 2 * 3
    path = tmp_path / "state"
    # After five steps: saved were four, in the middle of the second epoch.
    run(2, lambda rank: train("zero=3", path, stop=5))
    for later in run(3, lambda rank: train("dp=3", path)):
        assert later[0] == pytest.approx(whole[0], rel=1e-5)
        assert later[1:] == whole[1:]
    # A finished run has no steps left.
    assert run(1, lambda rank: train("", path))[0] == later


def test_dropout_repeats_after_a_resume(tmp_path):
    whole, _ = run(2, lambda rank: train("dp=2", None, dropout=0.5))
    path = tmp_path / "state"
    run(2, lambda rank: train("dp=2", path, stop=3, dropout=0.5))
    later, _ = run(2, lambda rank: train("dp=2", path, dropout=0.5))
    assert later[0] == whole[0]
    # On one rank, microbatches of the same samples draw the same numbers.
    single_process = run(1, lambda rank: train("microbatch=4", None, dropout=0.5))[0]
    assert single_process[0] == pytest.approx(whole[0], rel=1e-5)


def test_a_preempted_run_saves_and_exits(tmp_path):
    path = tmp_path / "state"

    def body(rank):
        directory = tmp_path / str(rank)
        directory.mkdir()
        os.environ["FIREFLY_CONTROL"] = str(directory)
        shim = Shim(directory)
        result = train("dp=2", path, stop=3, control=shim.suspend if rank == 1 else lambda: None)
        return result[:2], shim.heard()

    (result, heard), (_, other) = run(2, body)
    assert (len(result[0]), result[1]) == (3, 3)
    assert heard == ["step 1", "step 2", "step 3", "saved 2", "saved 3"]
    assert other == ["step 1", "step 2", "step 3", "received 3"]
    losses, steps, _ = run(1, lambda rank: train("", path))[0]
    assert losses[:3] == result[0] and len(losses) == steps == 6
