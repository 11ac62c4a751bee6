"""Which checkpoints a run deletes."""

import os
import signal

import pytest
import torch
import torch.distributed.checkpoint as dcp
from firefly.checkpoint import CheckpointError, Checkpoints, checkpoints
from firefly.checkpoint.dcp import StorageReader, StorageWriter
from harness import run


def steps_in(directory):
    return sorted(int(path.name[5:].partition(".")[0]) for path in directory.glob("step-*"))


def train(directory, steps, load=False, losses=None, **options):
    """One run. `load` is True for the latest checkpoint, or a step."""
    saver, state = Checkpoints(directory, **{"keep": 2, "shadow": False, **options}), {"value": 1}
    if load:
        saver.load(state, None if load is True else load)
    for step in steps:
        saver.save(step, state, (losses or {}).get(step))
    saver.wait()
    return steps_in(directory)


def test_a_resumed_run_deletes_its_earlier_checkpoints(tmp_path):
    assert train(tmp_path, [10, 20, 30]) == [20, 30]
    assert train(tmp_path, [40], load=True) == [30, 40]
    assert train(tmp_path, [50, 60], load=True) == [50, 60]


def test_a_run_that_would_supersede_another_is_refused(tmp_path):
    train(tmp_path, [10, 20])
    before = sorted(os.listdir(tmp_path))
    for step in (1, 20):
        with pytest.raises(CheckpointError, match=r"supersede step-20.1, .*checkpoints.load\(state\)"):
            train(tmp_path, [step])
    with pytest.raises(CheckpointError, match="supersede"):
        Checkpoints(tmp_path).follow(1, {"value": 1})
    # The other run is not fenced either.
    assert sorted(os.listdir(tmp_path)) == before


@pytest.mark.parametrize(
    ("load", "steps"), [(False, [21, 22, 23]), (True, [1, 2, 3]), (10, [11, 12, 25])], ids=["new", "tune", "branch"]
)
def test_another_run_deletes_only_its_own_also_after_its_restart(tmp_path, load, steps):
    train(tmp_path, [10, 20])
    assert train(tmp_path, steps, load) == sorted([10, 20, *steps[1:]])
    assert train(tmp_path, [30, 31, 32], load=True) == [10, 20, 31, 32]


def test_only_a_later_attempt_of_a_job_is_the_same_run_without_loading(tmp_path, monkeypatch):
    def attempt(job, number, steps):
        monkeypatch.setenv("FIREFLY_JOB_ID", str(job))
        monkeypatch.setenv("FIREFLY_EPOCH", str(number))
        return train(tmp_path, steps)

    attempt(7, 1, [10, 20])
    for job, number in ((7, 1), (8, 2)):
        with pytest.raises(CheckpointError, match="supersede"):
            attempt(job, number, [1])
    assert attempt(7, 2, [1, 2]) == [1, 2]


def test_every_nth_and_the_best_are_kept_across_restarts(tmp_path):
    losses = {2: 0.5, 4: 0.2, 6: float("nan"), 8: 0.3, 14: 0.4, 18: 0.1}
    assert train(tmp_path, range(2, 16, 2), losses=losses, keep=1, keep_every=5, keep_best=2) == [4, 6, 8, 10, 14]
    assert Checkpoints(tmp_path).best() == 4
    # A run that forgets `keep_every` does not delete what it has protected.
    assert train(tmp_path, [16], load=True, keep=1) == [4, 6, 10, 16]
    assert train(tmp_path, [18, 20], load=True, losses=losses, keep=1) == [6, 10, 18, 20]
    assert Checkpoints(tmp_path).best() == 18
    assert Checkpoints(tmp_path / "empty").best() is None


def test_a_loss_is_the_mean_of_the_ranks_and_can_follow_its_checkpoint(tmp_path):
    def body(rank):
        saver, state = Checkpoints(tmp_path, keep=1), {"value": 1}
        with pytest.raises(CheckpointError, match="cannot record a loss"):
            saver.record_loss(1.0)
        saver.save(1, state, loss=torch.tensor(4.0 * rank, requires_grad=True))
        saver.save(2, state)
        saver.record_loss(1.5)
        saver.save(3, state, loss=1.75 if rank else None)
        return saver.best()

    assert run(2, body) == [2, 2]
    assert steps_in(tmp_path) == [2, 3]


def test_checkpoints_of_earlier_releases_and_with_damaged_records(tmp_path):
    train(tmp_path, [10, 20])
    for record in tmp_path.glob("*/retention.json"):
        record.unlink()
    assert train(tmp_path, [30, 40], load=True) == [30, 40]
    (tmp_path / "step-40.2/retention.json").write_text("")
    assert train(tmp_path, [50, 60, 70], load=True) == [30, 40, 60, 70]


def test_a_checkpoint_stays_while_it_is_loaded_and_no_longer(tmp_path):
    train(tmp_path, [1])
    loading, started = os.pipe()
    if (loader := os.fork()) == 0:
        try:
            checkpoints.Loaded = lambda *_: (os.write(started, b"x"), signal.pause())
            Checkpoints(tmp_path, shadow=False).load({"value": 0})
        finally:
            os._exit(1)
    os.close(started)
    try:
        assert os.read(loading, 1)
        assert train(tmp_path, [2, 3, 4], load=True) == [1, 3, 4]
    finally:
        os.kill(loader, signal.SIGKILL)
        os.waitpid(loader, 0)
        os.close(loading)
    assert train(tmp_path, [5], load=True) == [4, 5]


@pytest.mark.filterwarnings("ignore")
def test_torch_distributed_checkpoint_follows_the_same_rules(tmp_path):
    def save(steps, load=False, **options):
        def body(rank):
            if load:
                dcp.load({"value": 0}, storage_reader=StorageReader(tmp_path), no_dist=True)
            for step in steps:
                dcp.save({"value": 1}, storage_writer=StorageWriter(tmp_path, step, 1, **options), no_dist=True)

        run(1, body, init=False)
        return steps_in(tmp_path)

    assert save([10, 20, 30], keep_every=20) == [20, 30]
    assert save([35], load=True) == [20, 35]
    with pytest.raises(AssertionError, match="supersede step-35"):
        save([1])
    assert save([36, 37]) == [20, 35, 37]


@pytest.mark.parametrize("options", [{"keep": 0}, {"keep_every": 0}, {"keep_every": 2.5}, {"keep_best": -1}])
def test_invalid_options(tmp_path, options):
    with pytest.raises(ValueError, match=f"`{next(iter(options))}` must be an integer of at least"):
        Checkpoints(tmp_path, **options)
