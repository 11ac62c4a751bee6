"""Experts on several ranks give the losses and gradients of one process, wherever the tokens go."""

import copy

import pytest
import torch
import torch._dynamo  # optimizers import it at their first use, which is slow: once here instead of in every rank
import torch.distributed as dist
from firefly import scale
from firefly.scale.experts import MixtureOfExperts, balance, placement
from firefly.scale.plan import PlanError
from harness import run
from torch import nn
from torch.distributed.tensor import DTensor

WIDTH, EXPERTS = 6, 8


def make_layer(room=0):
    torch.manual_seed(3)
    return MixtureOfExperts(
        WIDTH,
        EXPERTS,
        2,
        lambda: nn.Sequential(nn.Linear(WIDTH, 5), nn.GELU(), nn.Linear(5, WIDTH)),
        room=room,
        speed=0.05,
    )


def busy(load, places, ranks):
    return [sum(each / len(at) for each, at in zip(load, places, strict=True) if rank in at) for rank in range(ranks)]


def test_placement():
    assert placement([1] * 8, 4, 2) == ((0,), (0,), (1,), (1,), (2,), (2,), (3,), (3,)), "nobody needs help"
    assert placement([1] * 3, 2, 0) == ((0,), (0,), (1,))
    one = [90, 0, 0, 0, 0, 0, 0, 0]
    assert busy(one, placement(one, 4, 1), 4) == [22.5] * 4
    for seed in range(200):
        generator = torch.Generator().manual_seed(seed)
        ranks, room = 1 + seed % 7, seed % 4
        load = torch.randint(0, 100, (ranks * 3 + seed % 5,), generator=generator).pow(2).tolist()
        places = placement(load, ranks, room)
        assert [at[0] for at in places] == [at[0] for at in placement([0] * len(load), ranks, 0)], "homes stay"
        assert all(len(set(at)) == len(at) for at in places)
        helps = [sum(rank in at[1:] for at in places) for rank in range(ranks)]
        assert max(helps) <= room
        assert max(busy(load, places, ranks)) <= max(busy(load, [at[:1] for at in places], ranks))


def steps(layer, batches, group=None):
    """Yields the loss and gradients of each step, averaged over the ranks."""
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.5)
    for batch in batches:
        optimizer.zero_grad()
        loss = layer(batch).square().mean() + layer(batch.flip(0)).sin().mean()
        loss.backward()
        if group is not None:
            dist.all_reduce(layer.router.weight.grad, group=group)
            layer.router.weight.grad /= group.size()
            dist.all_reduce(loss.detach(), group=group)
            loss = loss.detach() / group.size()
        optimizer.step()
        yield loss.item(), {name: param.grad.clone() for name, param in layer.named_parameters()}
        balance([layer], group)


@pytest.mark.parametrize("ranks", [2, 3])
def test_equal_to_one_process(ranks):
    def body(rank):
        everyone = dist.group.WORLD
        torch.manual_seed(9)
        batches = torch.randn(4, 6 * ranks, 2, WIDTH)
        for room, bias in (0, None), (0, 7), (2, 7):
            layer = make_layer(room)
            if bias is not None:
                # One expert gets a choice of every token, and one nothing.
                layer.bias[bias], layer.bias[3] = 100, -100
            whole = copy.deepcopy(layer)
            layer.shard(everyone)
            assert len(layer.experts) < EXPERTS
            mine = steps(layer, [batch.chunk(ranks)[rank] for batch in batches], everyone)
            for (loss, grads), (wanted, all_grads) in zip(mine, steps(whole, batches), strict=True):
                # The terms have mixed signs, so the rounding error can be large relative to their sum.
                assert loss == pytest.approx(wanted, rel=1e-5, abs=1e-7)
                for name, grad in grads.items():
                    torch.testing.assert_close(
                        grad, all_grads[name], rtol=1e-4, atol=1e-6, msg=lambda t, n=name: f"{n}: {t}"
                    )
            torch.testing.assert_close(layer.bias, whole.bias)
            if (room, bias) == (2, 7):
                assert len(layer.experts.places[7]) == 2, "the hot expert was helped"

    run(ranks, body)


def test_the_bias_evens_the_load():
    def body(rank):
        layer = make_layer()
        layer.speed = 0.01
        torch.manual_seed(1)
        tokens = torch.randn(400, WIDTH) + 1
        for _ in range(100):
            layer(tokens)
            yield layer.load.max().item() / layer.load.float().mean().item()
            balance([layer])

    (loads,) = run(1, lambda rank: list(body(rank)), init=False)
    assert loads[0] > 3 and max(loads[-5:]) < 1.3, loads


def test_a_layer_in_bf16_chooses_as_exactly_as_in_f32():
    def body(rank):
        layer = make_layer().bfloat16()
        layer.speed = 0.001
        with torch.no_grad():
            # Products of 1 and 1.004, which bf16 cannot tell apart.
            layer.router.weight.zero_()
            layer.router.weight[:, 0] = 1
            layer.router.weight[1, 1] = 2**-8
        layer(torch.ones(10, WIDTH, dtype=torch.bfloat16))
        chosen = layer.load[1].item()
        for _ in range(400):
            layer.load[0] = 10
            balance([layer])
        return chosen, layer.bias[1].item()

    ((chosen, bias),) = run(1, body, init=False)
    assert chosen == 10 and abs(bias - 0.4) < 5e-3, (chosen, bias)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(4, WIDTH), make_layer(room=1), nn.Tanh(), make_layer(), nn.Linear(WIDTH, 2)
        )

    def forward(self, inputs):
        return self.layers(inputs)


@pytest.mark.slow
def test_every_plan_with_experts():
    """Experts with replicas, with ZeRO, and in a pipeline."""

    def body(rank):
        torch.manual_seed(4)
        batches = [(torch.randn(16, 4) + 1, torch.randn(16, 2)) for _ in range(3)]
        whole = Model()
        start = copy.deepcopy(whole)
        reference = torch.optim.SGD(whole.parameters(), lr=0.5)
        wanted = []
        for inputs, targets in batches:
            reference.zero_grad()
            loss = nn.functional.mse_loss(whole(inputs), targets)
            loss.backward()
            reference.step()
            balance([whole])
            wanted.append(loss.item())
        weights = dict(whole.named_parameters())
        for plan in (
            "ep=2",
            "ep=2 microbatch=2",
            "ep=2 zero=3",
            "ep=2 tp=2",
            "ep=4 zero=1",
            "ep=2 pp=2",
            "ep=2 pp=2 zero=2 schedule=zero-bubble",
        ):
            job = scale.start(plan)
            model, _ = job.shard(
                copy.deepcopy(start), lambda params: torch.optim.SGD(params, lr=0.5), loss=nn.functional.mse_loss
            )
            place, size = job.mesh["dp"].get_local_rank(), job.plan.dp
            losses = [job.step(tuple(each.chunk(size)[place] for each in batch)).item() for batch in batches]
            assert losses == pytest.approx(wanted, rel=1e-4), plan
            for name, param in model.named_parameters():
                param = param.full_tensor() if isinstance(param, DTensor) else param
                name = name.removeprefix("module.")
                torch.testing.assert_close(
                    param, weights[name], rtol=1e-3, atol=1e-5, msg=lambda t, n=f"{plan}: {name}": f"{n}: {t}"
                )

    run(4, body)


def test_a_pipeline_with_experts_refuses_uneven_batches():
    def body(rank):
        job = scale.start("ep=2 pp=2")
        job.shard(Model(), lambda params: torch.optim.SGD(params, lr=0.5), loss=nn.functional.mse_loss)
        for batch in job.batches([(torch.ones(4), torch.ones(2))] * 7, 7):
            with pytest.raises(PlanError, match="ep=2 with pp=2 needs batches that dp=2 divides, .* 7 samples"):
                job.step(batch)

    run(4, body)
