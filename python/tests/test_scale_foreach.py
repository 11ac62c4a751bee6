"""Sharded Adam steps use torch's `foreach` path on CPUs, unless the user decides."""

import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly._torch_versions import since
from harness import run
from torch import nn


class Stacked(nn.Module):
    """Experts in the form of transformers."""

    def __init__(self):
        super().__init__()
        self.num_experts, self.weight = 2, nn.Parameter(torch.randn(2, 5, 5))

    def forward(self, tokens, chosen, weights):
        return torch.einsum("ti,tkio,tk->to", tokens, self.weight[chosen], weights)


class Mixture(nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = Stacked()

    def forward(self, tokens):
        return self.experts(tokens, torch.arange(2).expand(len(tokens), 2), torch.ones(len(tokens), 2))


def train(plan, **options):
    """Returns the weights after three steps, and the `foreach` setting during and after the steps."""
    job = scale.start(plan)
    torch.manual_seed(0)
    # The last layer has fewer rows than there are ranks, so one of its shards is empty.
    net = nn.Sequential(nn.Linear(6, 5), Mixture() if "ep" in plan else nn.Tanh(), nn.Linear(5, 1))
    model, optimizer = job.shard(net, lambda params: torch.optim.AdamW(params, **{"lr": 0.1, **options}))
    during = set()
    optimizer.register_step_pre_hook(lambda *_: during.add(optimizer.param_groups[0]["foreach"]))
    for _ in range(3):
        model(torch.ones(4, 6)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = [param.full_tensor() for param in model.parameters()]
    return weights, during, optimizer.state_dict()["param_groups"][0]["foreach"]


def test_same_weights_and_no_trace_in_the_state():
    def body(rank):
        expected, during, after = train("zero=3", foreach=False)
        assert (during, after) == ({False}, False)
        weights, during, after = train("zero=3")
        assert (during, after) == ({True}, None)
        torch.testing.assert_close(weights, expected)
        # torch refuses `foreach` together with these.
        for options in {"fused": True}, {"lr": torch.tensor(0.1)}:
            assert train("zero=3", **options)[1] == {None}

    run(2, body)


@pytest.mark.skipif(not since(16), reason="older versions of torch need one mesh for each call")
@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_experts_join_the_step_of_sharded_parameters(ranks):
    def body(rank):
        weights, during, after = train("ep=2 zero=1")
        assert (during, after) == ({True}, None)
        for options in {"foreach": False}, {"fused": True}:
            torch.testing.assert_close(weights, train("ep=2 zero=1", **options)[0])
        with pytest.raises(scale.PlanError, match=r"AdamW\(fused=True\).*add zero=1"):
            train("ep=2", fused=True)

    run(ranks, body)
