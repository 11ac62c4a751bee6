"""Copies of a model and the script's own generators. The oracle is plain torch."""

import copy
import random

import numpy
import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from harness import run
from torch import nn
from torch.nn import functional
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
