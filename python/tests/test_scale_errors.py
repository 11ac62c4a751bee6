"""Errors for plans and models that do not fit, and plan-independent initial weights."""

import math
import os
from types import SimpleNamespace

import firefly
import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly.scale.tensor_plan import shard_dims
from harness import error_of, run
from scale_models import Transformer, adamw
from torch import nn


class Net(nn.Module):
    """Returns its loss in an object that torch does not know."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 1)

    def forward(self, batch):
        return SimpleNamespace(loss=self.second(self.first(batch)).square().mean(), name="mean")


def test_ranks_with_different_plans_or_versions_are_rejected():
    def body(rank):
        os.environ["FIREFLY_PLAN"] = f"tp={1 + rank}"
        plan = error_of(scale.start)
        firefly.__version__ = "0.0.9" if rank else "1.0.0"
        return plan[:2], error_of(lambda: scale.start("dp=2"))[:2]

    for plan, release in run(2, body):
        assert plan == ("Mismatch", "ranks differ: the plan is tp=2 on rank 1 and tp=1 on rank 0")
        assert release[0] == "Mismatch" and "firefly is 0.0.9 on rank 1 and 1.0.0 on rank 0" in release[1]


@pytest.mark.parametrize("plan", ["dp=2", "zero=3"])
def test_a_nan_gradient_stops_all_ranks_before_the_step(plan):
    def body(rank):
        running = scale.start(plan)
        running.shard(Net(), adamw)
        running.step(torch.ones(3, 4))
        before = running.digest()
        name, message, _ = error_of(lambda: running.step(torch.full((3, 4), math.nan if rank else 1.0)))
        assert (name, running.digest()) == ("NotFinite", before)
        return message

    for message in run(2, body):
        assert message == (
            "the gradient of first.weight is not finite; the model's output was not finite on rank 1. No step was taken"
        )


def test_a_plan_that_does_not_fit_the_model_is_refused_by_the_layer():
    def body(rank):
        running = scale.start("tp=3")
        few = error_of(lambda: running.shard(nn.ModuleDict({"head": nn.Linear(4, 2)}), adamw))
        none = error_of(lambda: running.shard(nn.Conv1d(4, 4, 1), adamw))
        return few[:2], none[:2]

    few, none = run(3, body)[0]
    assert few == ("PlanError", "tp=3 does not fit head.weight: the dimension to shard has size 2")
    assert none == ("PlanError", "tp=3 does not fit Conv1d: it has no linear layer to shard")


def test_weights_from_the_meta_device_are_the_same_under_every_plan():
    def body(rank):
        digests = []
        for plan in ["dp=2", "zero=3", "tp=2"] if os.environ["WORLD_SIZE"] == "2" else [""]:
            running = scale.start(plan)
            with torch.device("meta"):
                model = Transformer()
            running.shard(model, adamw)
            digests.append(running.digest())
        return digests

    (single_process,), (two, other) = run(1, body)[0], run(2, body)
    assert two == other == [single_process] * 3


def test_an_uninitialised_parameter_is_named():
    class Own(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer, self.scale = nn.Linear(2, 2), nn.Parameter(torch.ones(2))

    def body(rank):
        with torch.device("meta"):
            model = nn.Sequential(Own())
        running = scale.start()
        early = error_of(lambda: running.step(torch.ones(1)))
        return early[:2], error_of(lambda: running.shard(model, adamw))[:2]

    early, unfilled = run(1, body)[0]
    assert early == ("RuntimeError", "call run.shard(model, optimizer) before run.step(batch)")
    assert unfilled[0] == "ValueError" and unfilled[1].startswith("0.scale is on the meta device, and nothing fills it")


def test_the_names_of_haiscale():
    def body(rank):
        from firefly.scale.ddp import DistributedDataParallel
        from firefly.scale.fsdp import FullyShardedDataParallel

        scale.start()
        results = []
        for wrap in (DistributedDataParallel, lambda net: FullyShardedDataParallel(net, device_id=torch.device("cpu"))):
            torch.manual_seed(0)
            model = wrap(nn.Linear(4, 4))
            optimizer = adamw(model.parameters())
            model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
            results.append(model(torch.ones(2, 4)).sum().item())
            if wrap is DistributedDataParallel:
                assert model.in_features == 4
                model.reducer.stop()
        return results

    for one, other in run(2, body):
        assert one == pytest.approx(other)


def test_a_model_can_declare_its_tp_plan():
    def body(rank):
        net = nn.ModuleDict({name: nn.Linear(4, 4) for name in ("up", "down", "other")})
        net.tp_plan = {"up": "colwise", "d*n": "rowwise", "norm": "sequence_parallel"}
        cuts = shard_dims(net, 2)
        net.tp_plan = {"left": "colwise"}
        return cuts, error_of(lambda: shard_dims(net, 2))[:2]

    cuts, wrong = run(1, body)[0]
    assert cuts == {"up": 0, "down": 1}
    assert wrong[1] == "tp: the model's tp_plan names 'left', but no linear layer or embedding has this name"
