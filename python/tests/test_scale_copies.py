"""Copies of a model, the script's own generators, and loops that need whole parameters. The oracle is plain torch."""

import atexit
import copy
import random
import sys
import weakref
from contextlib import suppress

import numpy
import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from harness import RankFailed, run
from scale_models import whole
from torch import nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

INPUTS, TARGETS = torch.randn(2, 12, 4, generator=torch.Generator().manual_seed(1))


def net(middle=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), middle(4), nn.Tanh(), nn.Linear(4, 4))


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


class Plain:
    """Stands in for a run in one process, without firefly.scale."""

    def shard(self, model, optimizer):
        return model, optimizer(model.parameters())

    def batches(self, data, size, **_):
        return DataLoader(data, size)


def start(plan):
    return Plain() if plan is None else scale.start(plan)


def epoch(running, data=None, **options):
    return running.batches(data or TensorDataset(INPUTS, TARGETS), 4, shuffle=False, **options)


def update(optimizer, loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()


@torch.no_grad()
def outputs(*models):
    return [model.eval()(INPUTS) for model in models]


def distil(plan, directory=None, stop=None, rank=0):
    """Returns the outputs of the model and its average, and the next numbers of this rank's and the data's generators."""
    running, model = start(plan), net()
    teacher, averages = copy.deepcopy(model), [copy.deepcopy(model)]
    model, optimizer = running.shard(model, sgd)
    shared = numpy.random.default_rng(0), numpy.random.RandomState(1), random.Random(2)
    noise, own = torch.Generator().manual_seed(3), random.Random(rank)
    data = TensorDataset(INPUTS, TARGETS)
    data.generator = random.Random(stop or 0)
    for _ in range(3):
        for inputs, target in epoch(running, data, checkpoints=directory):
            weight = sum(each.random() for each in shared) + torch.rand((), generator=noise)
            own.random()
            update(optimizer, weight * functional.mse_loss(model(inputs), target + teacher(inputs).detach()))
            for average in averages:
                for mean, param in zip(average.parameters(), model.parameters(), strict=True):
                    mean.data.lerp_(param.data, 0.3)
            if plan is not None and running.steps + 1 == stop:
                running.stop()
        if plan is not None and running.steps == stop:
            break
    assert data.generator.random() == random.Random(stop or 0).random()
    return outputs(model, *averages), own.random()


@pytest.mark.slow
def test_an_average_and_generators_resume_on_other_ranks(tmp_path):
    def draw(seed, number):
        generator = random.Random(seed)
        return [generator.random() for _ in range(number + 1)][-1]

    def last(rank):
        found, own = distil("dp=3", tmp_path, rank=rank)
        torch.testing.assert_close(found, distil(None)[0])
        # The new rank does not repeat the numbers of another.
        assert own == draw(rank, 9 if rank < 2 else 4)

    def without_average(rank):
        running = scale.start()
        running.shard(net(), sgd)
        with pytest.raises(scale.PlanError, match="weights of `averages/0`.*before the first run.batches"):
            next(epoch(running, checkpoints=tmp_path))

    run(2, lambda rank: [distil("dp=2", tmp_path, stop, rank)[1] for stop in (4, 5)])
    run(3, last)
    run(1, without_average)
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"averages/0" in stored and b"teacher" not in stored


class Average:
    """Its decay grows with the number of updates."""

    def __init__(self, model):
        self.weights, self.updates = [param.detach().clone() for param in model.parameters()], 0

    def update(self, model):
        self.updates += 1
        for mean, param in zip(self.weights, model.parameters(), strict=True):
            mean.lerp_(param.detach(), 1 / (1 + self.updates))


def with_tensors(plan, directory=None, stop=None, renamed=False):
    running = start(plan)
    model, optimizer = running.shard(net(), sgd)
    average, unchanged = Average(model), [param.detach().clone() for param in model.parameters()]
    assigned = {at: each.clone() for at, each in enumerate(unchanged)}
    generators = {"new" if renamed else "old": random.Random(5)}
    for _ in range(3):
        for inputs, target in epoch(running, checkpoints=directory):
            update(optimizer, next(iter(generators.values())).random() * functional.mse_loss(model(inputs), target))
            average.update(model)
            assigned = {at: assigned[at].lerp(param.detach(), 0.3) for at, param in enumerate(model.parameters())}
            if plan is not None and running.steps + 1 == stop:
                running.stop()
        if plan is not None and running.steps == stop:
            break
    return [whole(each) for each in (*average.weights, *assigned.values())]


def test_averages_of_plain_tensors_and_a_renamed_generator_resume(tmp_path):
    def body(rank):
        with_tensors("zero=3", tmp_path, stop=4)
        torch.testing.assert_close(with_tensors("dp=2", tmp_path, renamed=True), with_tensors(None))

    run(2, body)
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"assigned" in stored and b"unchanged" not in stored


def test_an_average_that_the_first_step_creates_is_not_lost(tmp_path):
    def train(directory, epochs, early):
        running = scale.start("dp=2")
        model, optimizer = running.shard(net(), sgd)
        average = {name: param.detach().clone() for name, param in model.named_parameters()} if early else {}
        for _ in range(epochs):
            for inputs, target in epoch(running, checkpoints=directory):
                update(optimizer, functional.mse_loss(model(inputs), target))
                temporary = [param.detach().clone() for param in model.parameters()]
                for (name, _), param in zip(model.named_parameters(), temporary, strict=True):
                    average.setdefault(name, param).lerp_(param, 0.3)
        return average

    def refused(rank):
        if rank == 0:
            with pytest.raises(scale.PlanError, match="weights of `average`.*fill it before"):
                train(tmp_path, 3, early=False)
        else:
            with suppress(Exception):
                train(tmp_path, 3, early=False)

    run(2, lambda rank: train(tmp_path, 2, early=False) and None)
    run(2, refused)
    run(2, lambda rank: torch.testing.assert_close(train(tmp_path, 3, early=True), train(None, 3, early=False)))


def test_a_resumed_script_that_stops_before_its_checkpoint_fails(tmp_path, capfd):
    def train(epochs):
        running = scale.start()
        model, optimizer = running.shard(net(), sgd)
        for _ in range(epochs):
            for inputs, target in epoch(running, checkpoints=tmp_path):
                update(optimizer, functional.mse_loss(model(inputs), target))

    def exits(epochs):
        atexit._clear()
        # pytest sets it when a test fails.
        vars(sys).pop("last_value", None)
        train(epochs)
        atexit._run_exitfuncs()

    for epochs in 4, 4, 5:
        run(1, lambda rank, epochs=epochs: exits(epochs))
    with pytest.raises(RankFailed, match="exit code 1"):
        run(1, lambda rank: exits(3))
    assert "Add `if run.skipped: continue`" in capfd.readouterr().err


def test_the_search_for_state_keeps_no_variable_alive(tmp_path):
    def train(settings):
        running, outputs = scale.start("dp=2"), []
        model, optimizer = running.shard(net(), sgd)
        for inputs, target in epoch(running, checkpoints=tmp_path):
            output = model(inputs)
            assert all(each() is None for each in outputs)
            outputs.append(weakref.ref(output))
            update(optimizer, functional.mse_loss(output, target))

    def body(rank):
        settings = locals()
        train(settings)
        assert settings["rank"] == rank

    run(2, body)


def averaged(plan, early, middle=nn.Identity, directory=None):
    running, model = start(plan), net(middle)
    average = AveragedModel(model) if early else None
    model, optimizer = running.shard(model, sgd)
    average, copies = average or AveragedModel(model), []
    for inputs, target in epoch(running, checkpoints=directory):
        update(optimizer, functional.mse_loss(model(inputs), target))
        average.update_parameters(model)
        copies += [] if early else [copy.deepcopy(model), copy.deepcopy(getattr(model, "module", model))]
    if copies:
        model.load_state_dict(copy.deepcopy(copies[0]).state_dict())
    return outputs(average, *copies, model)


def test_a_model_is_copied_after_sharding(tmp_path):
    def body(rank):
        wanted = averaged(None, False, nn.BatchNorm1d)
        torch.testing.assert_close(averaged("dp=2", False, nn.BatchNorm1d, tmp_path), wanted)
        torch.testing.assert_close(averaged("tp=2", False), averaged(None, False))
        with pytest.raises(scale.PlanError, match="cannot copy a model .* before run.shard"):
            averaged("zero=1", False)
        return wanted[0]

    wanted = run(2, body)[0]
    (resumed,) = run(1, lambda rank: averaged("", False, nn.BatchNorm1d, tmp_path)[0])
    torch.testing.assert_close(resumed, wanted)


@pytest.mark.slow
def test_an_averaged_model_follows_sharded_parameters():
    def body(rank):
        for plan in "zero=3", "tp=2":
            torch.testing.assert_close(averaged(plan, True), averaged(None, True))
        average = AveragedModel(net())
        model, _ = scale.start("pp=2").shard(net(), sgd)
        with pytest.raises(scale.PlanError, match="only some of the model's parameters.*clone"):
            average.update_parameters(model)
        with pytest.raises(scale.PlanError, match="cannot copy a model"):
            copy.deepcopy(model)

    run(2, body)


def weight_penalty(model, inputs, output):
    return sum(param.square().sum() for param in model.parameters())


def gradient_penalty(model, inputs, output):
    return torch.autograd.grad(output.sum(), inputs, create_graph=True)[0].square().mean()


@pytest.mark.parametrize(
    ("penalty", "plans", "text"),
    [
        (weight_penalty, ["zero=3", "tp=2"], "weight_decay"),
        (gradient_penalty, ["zero=1", "zero=3"], "gradient penalty"),
    ],
)
def test_a_penalty_that_needs_whole_parameters_is_refused(penalty, plans, text):
    def train(plan):
        running = scale.start(plan)
        model, optimizer = running.shard(net(), sgd)
        for inputs, target in epoch(running):
            output = model(inputs.requires_grad_())
            update(optimizer, functional.mse_loss(output, target) + penalty(model, inputs, output))

    def body(rank):
        for plan in plans:
            with pytest.raises(scale.PlanError, match=text):
                train(plan)

    run(2, body)


def test_adafactor_is_refused_with_sharded_parameters():
    def body(rank):
        scale.start("dp=2").shard(net(), torch.optim.Adafactor)
        for plan in "zero=1", "tp=2":
            with pytest.raises(scale.PlanError, match="Adafactor cannot update sharded parameters.*AdamW"):
                scale.start(plan).shard(net(), torch.optim.Adafactor)

    run(2, body)


class Progress:
    def __init__(self):
        self.worse, self.centre = 0, torch.zeros(4)


def counting(plan, directory=None, stop=None, limit=9):
    """Returns the outputs and the script's own variables, on which the training depends."""
    running = start(plan)
    model, optimizer = running.shard(net(), sgd)
    step, best, shift, progress, _seen = 0, float("inf"), torch.zeros(4), Progress(), 0
    centre, settings, last = progress.centre, {"decay": 1.0}, None
    for number in range(3):
        total = 0
        for inputs, target in epoch(running, checkpoints=directory):
            loss = functional.mse_loss(model(inputs) + centre + shift + (0 if last is None else last), target)
            last = torch.full((1, 4), step / 10)
            update(optimizer, settings["decay"] * loss * (1 + step + number + min(best, limit)) / 20)
            step, total, shift, _seen, limit = step + 1, total + shift.sum(), shift + 0.1, _seen + 1, limit - 0.5
            progress.centre.data.add_(0.1)
            settings["decay"] *= 0.9
            if plan is not None and running.steps + 1 == stop:
                running.stop()
        if step == stop:
            return None
        score = float(outputs(model)[0].square().mean())
        best, progress.worse = min(best, score), progress.worse + 1
    return outputs(model), step, best, total, progress.worse, limit, _seen


@pytest.mark.parametrize("stop", [6, *(pytest.param(stop, marks=pytest.mark.slow) for stop in (2, 7))])
def test_a_resumed_script_continues_with_its_own_numbers_and_tensors(tmp_path, stop):
    def resumed(rank):
        *found, seen = counting("dp=3", tmp_path)
        torch.testing.assert_close(found, counting(None)[:-1])
        assert seen == 9 - stop

    run(2, lambda rank: counting("zero=3", tmp_path, stop))
    run(3, resumed)


def test_a_number_that_begins_with_another_value_is_not_restored(tmp_path):
    def body(rank):
        counting("", tmp_path, stop=2)
        assert counting("", tmp_path, limit=20)[-2] == 20 - 0.5 * 7

    run(1, body)
