"""Custom training loops. Each must end with the weights of one process under every plan."""

import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly.data import Batches
from harness import error_of, run
from scale_models import whole
from torch import nn
from torch.nn import functional

DATA = [(torch.tensor([at % 7, at % 5, at % 3]) / 3.0, torch.tensor([at % 2, 1.0])) for at in range(27)]
# Two ranks have 4 and 5 of each batch.
SIZE = 9


def net(inputs, outputs):
    return nn.Sequential(nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, outputs))


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9)


class Loop:
    """A training loop: `models` creates the models, and `step` handles one batch."""

    @staticmethod
    def models():
        return [net(3, 2)]

    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        raise NotImplementedError


class Adversaries(Loop):
    """One model learns through another."""

    @staticmethod
    def models():
        return [net(3, 2), net(2, 1)]

    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        maker, judge = models
        (judge(target).mean() - judge(maker(inputs).detach()).mean()).backward()
        optimizers[1].step()
        optimizers[1].zero_grad()
        judge(maker(inputs)).square().mean().backward()
        optimizers[0].step()
        for optimizer in optimizers:
            optimizer.zero_grad()


class SeveralPasses(Loop):
    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        one, other = models[0](inputs), models[0](inputs.flip(1))
        functional.mse_loss(one, target).backward()
        functional.mse_loss(other, target).backward()
        optimizers[0].step()
        optimizers[0].zero_grad()


class Accumulating(Loop):
    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        functional.mse_loss(models[0](inputs), target).backward()
        if at == 2:
            optimizers[0].step()
            optimizers[0].zero_grad()


class Unfreezing(Loop):
    """The first layer is frozen at first, and the last one later."""

    @staticmethod
    def models():
        return [net(3, 2)[:1].requires_grad_(False).extend(net(3, 2)[1:])]

    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        model = getattr(models[0], "module", models[0])
        if at == 1:
            model[0].requires_grad_(True)
            optimizers[0].add_param_group({"params": list(model[0].parameters())})
            model[-1].requires_grad_(False)
        functional.mse_loss(models[0](inputs), target).backward()
        optimizers[0].step()
        optimizers[0].zero_grad()


class Evaluating(Loop):
    """A second loop over `batches` in the body of the first changes nothing."""

    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        if running:
            before = running.steps, running.weight, torch.default_generator.get_state().sum()
            with torch.no_grad():
                seen = [len(each) for each, _ in running.batches(DATA[:13], 6, shuffle=False)]
            assert sum(seen) == (13 if running.plan.dp == 1 else 6 + running.mesh.get_rank())
            assert before == (running.steps, running.weight, torch.default_generator.get_state().sum())
            assert "loop is nested" in error_of(lambda: next(running.batches(DATA, 6, checkpoints="/x")))[1]
        functional.mse_loss(models[0](inputs), target).backward()
        optimizers[0].step()
        optimizers[0].zero_grad()


class Compiled(Loop):
    """The batch weight must not become a compile-time constant."""

    @staticmethod
    def step(running, models, optimizers, inputs, target, at):
        compiled = torch.compile(models[0], backend="eager")
        functional.mse_loss(compiled(inputs), target).backward()
        optimizers[0].step()
        optimizers[0].zero_grad()


def trained(loop, plan=None):
    """All parameters after one epoch."""
    torch.manual_seed(1)
    models, running = loop.models(), None
    if plan is None:
        optimizers = [sgd([p for p in model.parameters() if p.requires_grad]) for model in models]
        batches = Batches(DATA, SIZE, seed=1, rank=0, ranks=1)
    else:
        running = scale.start(plan)
        models, optimizers = zip(*(running.shard(model, sgd) for model in models), strict=True)
        batches = running.batches(DATA, SIZE)
    for at, (inputs, target) in enumerate(batches):
        loop.step(running, models, optimizers, inputs, target, at)
    return [whole(param) for model in models for param in model.parameters()]


PLANS = {Adversaries: ["dp=2", "zero=3", "tp=2"], Compiled: ["dp=2"]}


@pytest.mark.parametrize("loop", [Adversaries, SeveralPasses, Accumulating, Unfreezing, Evaluating, Compiled])
def test_a_loop_ends_as_in_one_process(loop):
    def body(rank):
        want = trained(loop)
        for plan in PLANS.get(loop, ["dp=2", "fsdp"]):
            torch.testing.assert_close(trained(loop, plan), want, msg=lambda text, plan=plan: f"{plan}: {text}")

    run(2, body)


def test_an_optimizer_has_groups_by_name():
    def body(rank):
        def groups(params):
            biases = [param for param in params if params.names[param].endswith("bias")]
            rest = [param for param in params if not params.names[param].endswith("bias")]
            return torch.optim.AdamW([{"params": biases, "weight_decay": 0.0}, {"params": rest}])

        found = []
        for plan in ["dp=2", "fsdp", "pp=2"]:
            _, optimizer = scale.start(plan).shard(net(3, 2), groups)
            found.append([len(group["params"]) for group in optimizer.param_groups])
        made = error_of(lambda: scale.start().shard(net(3, 2), sgd(net(3, 2).parameters())))
        return found, made[:2]

    for rank, (found, made) in enumerate(run(2, body)):
        assert found[:2] == [[3, 3]] * 2 and found[2][0] == found[2][1] in (1, 2)
        assert made[0] == "TypeError" and "lambda params: SGD(params, lr=...)" in made[1]


def test_two_models_and_an_average_resume_together(tmp_path):
    def body(plan, directory=None, stop=None):
        running = scale.start(plan)
        torch.manual_seed(1)
        models, optimizers = zip(*(running.shard(model, sgd) for model in Adversaries.models()), strict=True)
        average = [param.detach().clone() for param in models[0].parameters()]
        batches = running.batches(DATA, SIZE, epochs=2, checkpoints=directory, every=1, also={"average": average})
        for inputs, target in batches:
            Adversaries.step(running, models, optimizers, inputs, target, running.steps)
            for mean, param in zip(average, models[0].parameters(), strict=True):
                mean.lerp_(param.detach(), 0.5)
            if running.steps == stop:
                break
        return [whole(each) for each in (*average, *models[0].parameters(), *models[1].parameters())]

    (want,) = run(1, lambda rank: body(""))
    path = tmp_path / "state"
    run(2, lambda rank: body("dp=2", path, stop=2))
    run(3, lambda rank: body("fsdp", path, stop=4))
    for found in run(2, lambda rank: body("zero=1", path)):
        torch.testing.assert_close(found, want)
