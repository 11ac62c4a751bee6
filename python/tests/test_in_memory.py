"""In-memory checkpoints, and recovery from them after the loss of ranks or nodes."""

import copy
import gc
import os
import random
import shutil
import signal
import threading
import time

import pytest
import torch
import torch._dynamo  # as in test_checkpoint.py
import torch.distributed as dist
from firefly import scale
from firefly.checkpoint import Checkpoints, RandomState
from firefly.checkpoint.state import TensorCache, flatten
from firefly.scale.loop import Checkpointer
from harness import error_of, kill_self, run
from test_job import Shim
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A checkpoint directory with its own shared memory."""
    memory = f"/dev/shm/firefly-test-{os.getpid()}"
    monkeypatch.setenv("FIREFLY_SHADOW", memory)
    yield tmp_path / "checkpoints"
    for node in ("", ".0", ".1"):
        shutil.rmtree(memory + node, ignore_errors=True)


def trainer(plan=None):
    torch.manual_seed(0)
    layers = nn.Linear(8, 300), nn.LayerNorm(300) if plan else nn.BatchNorm1d(300), nn.Dropout(), nn.Linear(300, 3)
    model = nn.Sequential(*layers)
    if plan == "ddp":
        model = DistributedDataParallel(model)
    elif plan == "fsdp" and dist.get_world_size() > 1:
        fully_shard(model)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def train(folder, until, loses=None, save_at=(), plan=None):
    """Resumes from the latest checkpoint. Returns its step and the final weights."""
    model, optimizer = trainer(plan)
    checkpoints = Checkpoints(folder)
    state = {"model": model, "optimizer": optimizer, "random": RandomState()}
    if plan == "ddp":
        # With only replicated state, nothing needs to be sent.
        del state["random"]
        model.eval()
    first = checkpoints.load(state) or 0
    for step in range(first + 1, until + 1):
        generator = torch.Generator().manual_seed(step)
        loss = model(torch.randn(16, 8, generator=generator)).square().mean()
        loss.backward()
        if step == loses:
            kill_self()
        optimizer.step()
        optimizer.zero_grad()
        checkpoints.follow(step, state)
        if step in save_at:
            checkpoints.save(step, state)
            checkpoints.wait()
    weights = [each.full_tensor() if isinstance(each, DTensor) else each for each in model.state_dict().values()]
    return first, [each.clone() for each in weights]


def test_a_killed_rank_resumes_from_its_last_step(folder):
    [[_, expected]] = run(1, lambda rank: train(folder.with_name("undisturbed"), 12))
    run(1, lambda rank: train(folder, 12, loses=4), expect_killed=[0])
    run(1, lambda rank: train(folder, 12, loses=9, save_at=[6]), expect_killed=[0])

    def last(rank):
        ended = train(folder, 12, save_at=[12])
        gc.collect()
        return *ended, os.listdir(os.environ["FIREFLY_SHADOW"])

    [[first, weights, left]] = run(1, last)
    assert len(left) == 1  # from the undisturbed one: all of this one is on disk
    assert first >= 7  # of eight steps at most one is done again
    assert all(map(torch.equal, weights, expected))


@pytest.mark.parametrize("plan", ["ddp", "fsdp"])
def test_a_lost_node_costs_at_most_one_step(folder, plan):
    memory = os.environ["FIREFLY_SHADOW"]

    def on_two_nodes(rank, *args, **options):
        os.environ["FIREFLY_SHADOW"] = f"{memory}.{rank}"
        return train(*args, **options, plan=plan)

    expected = run(2, lambda rank: on_two_nodes(rank, folder.with_name("undisturbed"), 10))
    loses = {1: 7}
    lost = run(2, lambda rank: error_of(lambda: on_two_nodes(rank, folder, 10, loses.get(rank))), expect_killed=[1])
    assert lost[0][0] == "DistBackendError"
    shutil.rmtree(f"{memory}.1")
    # The remaining files are enough for any number of ranks.
    if plan == "fsdp":
        [[first, _]] = run(1, lambda rank: on_two_nodes(rank, folder, 0))
        assert first >= 5
    for (first, weights), (_, right) in zip(run(2, lambda rank: on_two_nodes(rank, folder, 10)), expected, strict=True):
        assert first >= 5
        assert all(map(torch.equal, weights, right))


class Marks(torch.optim.Optimizer):
    """Its step writes the number of the step over all weights."""

    def __init__(self, params):
        super().__init__(params, {"step": 0})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["step"] += 1
            for param in group["params"]:
                param.fill_(group["step"])


def test_a_copy_is_never_half_of_one_step_and_half_of_another(folder):
    def go(seconds):
        model = nn.ModuleList(nn.Linear(1000, 1500, bias=False) for _ in range(4))
        optimizer, checkpoints = Marks(model.parameters()), Checkpoints(folder)
        state = {"model": model, "optimizer": optimizer}
        first = step = checkpoints.load(state) or 0
        wrong = [param.unique().tolist() for param in model.parameters() if first and not bool((param == first).all())]
        if wrong or optimizer.param_groups[0]["step"] != first:
            return first, wrong
        while seconds:
            step += 1
            optimizer.step()
            checkpoints.follow(step, state)
            if step == first + 2:
                threading.Thread(target=lambda: (time.sleep(seconds), os.kill(os.getpid(), signal.SIGKILL))).start()
        return first, []

    draw = random.Random(1)
    for _ in range(6):
        seconds = draw.uniform(0.001, 0.05)
        assert run(1, lambda rank: go(seconds), expect_killed=[0]) == [None]  # noqa: B023 it is over by then
    [[first, wrong]] = run(1, lambda rank: go(0))
    assert first >= 6
    assert not wrong


def test_training_continues_without_copies_if_memory_is_short(folder, monkeypatch):
    def go(rank):
        monkeypatch.setattr("firefly.checkpoint.in_memory.available_bytes", lambda: 1000)
        with pytest.warns(UserWarning, match="GB are available"):
            return train(folder, 5)

    run(1, go)
    assert not os.path.exists(os.environ["FIREFLY_SHADOW"])


def test_a_run_that_is_killed_before_its_last_save_still_makes_it(folder, monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "something starts it again")
    monkeypatch.setenv("FIREFLY_CONTROL", str(tmp_path))
    shim = Shim(tmp_path)

    def go(dies):
        if dies:
            monkeypatch.setattr(Checkpointer, "finish", lambda *_: kill_self())
        running = scale.start()
        _, optimizer = running.shard(nn.Linear(3, 1), lambda params: torch.optim.AdamW(params), nn.functional.mse_loss)
        for batch in running.batches(TensorDataset(torch.ones(20, 3), torch.ones(20, 1)), 4, checkpoints=folder):
            running.step(batch)
        return running.steps, Checkpoints(folder, shadow=False).load(
            {"optimizer": optimizer, "model": running.parts[0]}
        )

    run(1, lambda rank: go(True), expect_killed=[0])
    assert not any(line.startswith("saved") for line in shim.heard())
    assert run(1, lambda rank: go(False)) == [(5, 5)]
    # The scheduler is told that the job has made progress, and then that it is on disk.
    first, *_, last = shim.heard()
    assert first in ("saved 4", "saved 5")
    assert last == "saved 5"


def test_the_tensor_cache_follows_the_state(folder):
    class Makes(nn.Linear):
        """Creates new tensors in every `state_dict()` call."""

        def _save_to_state_dict(self, destination, prefix, keep_vars):
            destination[prefix + "weight"] = self.weight.detach() * 2

    def replace_data(model, _):
        model[0].weight.data = torch.full_like(model[0].weight, 7.0)

    def replace_buffer(model, _):
        model[1].running_mean = torch.full((300,), 5.0)

    def load_optimizer(_, optimizer):
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))

    def make_more(model, _):
        model.append(Makes(3, 3))

    def set_rate(_, optimizer):
        optimizer.param_groups[0]["lr"] = 0.5

    def change_what_is_made(model, _):
        with torch.no_grad():
            model[4].weight.fill_(3.0)

    def go(rank):
        model, optimizer = trainer()
        state, cache = {"model": model, "optimizer": optimizer}, TensorCache()
        changes = [replace_data, replace_buffer, load_optimizer, set_rate, make_more, change_what_is_made]
        for change in [None, None, *changes]:
            if change is None:
                model(torch.ones(4, 8)).sum().backward()
                optimizer.step()
            else:
                change(model, optimizer)
            found, right = flatten(state, cache=cache), flatten(state)
            assert found.tensors.keys() == right.tensors.keys()
            for name, tensor in found.tensors.items():
                assert all(map(torch.equal, tensor.local, right.tensors[name].local)), (change, name)
            assert found.encoded() == right.encoded()

    run(1, go)


def test_weights_may_change_at_once_with_still_false(folder):
    def go(rank):
        model = nn.Linear(2000, 2000)
        state = {"model": model}
        with torch.no_grad():
            model.weight.fill_(1)
            Checkpoints(folder).follow(1, state, still=False)
            model.weight.fill_(2)
        return Checkpoints(folder).load(state), model.weight.unique().tolist()

    assert run(1, go) == [(1, [1.0])]
