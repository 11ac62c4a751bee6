"""Optimizer steps during backward: the same weights with less gradient memory."""

import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly.scale.backward import InBackward
from firefly.scale.muon import Muon
from firefly.scale.plan import PlanError
from firefly.scale.watch import NotFinite
from harness import run, since
from peak import peak
from torch import nn
from torch.distributed.tensor import DTensor

WIDTH, LAYERS = 128, 16


def train(plan, wrap, steps=2):
    """Returns the weights after some steps, and the last step's peak additional memory."""
    job = scale.start(plan)
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    model, optimizer = job.shard(net, wrap(lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9)))
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    batch = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(job.mesh["dp"].get_local_rank()))

    def step():
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    for _ in range(steps):
        most = peak(step)
        schedule.step()
    weights = [param.full_tensor() if isinstance(param, DTensor) else param for param in model.parameters()]
    return weights, most


@pytest.mark.parametrize("ranks", [1, 2])
def test_same_weights_in_less_memory(ranks):
    def body(rank):
        plan = "zero=3" if ranks > 1 else ""
        ordinary, all_at_once = train(plan, lambda make: make)
        weights, one_by_one = train(plan, InBackward)
        for one, other in zip(weights, ordinary, strict=True):
            assert torch.equal(one, other)
        return all_at_once, one_by_one

    matrix = WIDTH * WIDTH * 4
    for all_at_once, one_by_one in run(ranks, body):
        assert all_at_once - one_by_one > (0.75 if since(16) else 0.7) * LAYERS * matrix / ranks


def test_microbatches_and_whole_matrices():
    """A gradient is complete after the last microbatch, and an optimizer may see only its parameter."""

    def body(rank):
        for plan in "zero=2 microbatch=2", "zero=3 microbatch=1":
            assert losses(plan, lambda make: make) == losses(plan, InBackward), plan
        with pytest.raises(PlanError, match="zero=0 cannot be used with InBackward"):
            losses("dp=2", InBackward)
        with pytest.raises(PlanError, match="pp=2 cannot be used with InBackward"):
            losses("pp=2", InBackward)
        with pytest.raises(PlanError, match="reproducible cannot be used with InBackward"):
            losses("zero=1 reproducible microbatch=1", InBackward)
        with pytest.raises(RuntimeError, match="no gradients to clip"):
            losses("zero=1", InBackward, clip=1)
        with pytest.raises(NotFinite, match="the gradient of 2.* is not finite"):
            losses("zero=1", InBackward, scale_of_targets=float("inf"))

    def losses(plan, wrap, scale_of_targets=1, clip=None):
        job = scale.start(plan)
        torch.manual_seed(0)
        job.shard(
            nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6)),
            wrap(lambda params: Muon(params, lr=0.1, others=lambda rest: torch.optim.AdamW(rest, lr=0.1))),
            loss=nn.functional.mse_loss,
        )
        batch = torch.randn(4, 6, generator=torch.Generator().manual_seed(job.mesh["dp"].get_local_rank()))
        return [job.step((batch, batch * scale_of_targets), clip=clip).item() for _ in range(3)]

    run(2, body)
