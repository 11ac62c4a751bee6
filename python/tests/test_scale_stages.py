"""Pipelines pass on whatever later stages need, and refuse what they cannot pass on."""

import copy
import random
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy
import pytest
import torch
import torch.distributed as dist
import torch.distributed.pipelining.schedules  # slow to import: once here instead of in every rank
from firefly import scale
from firefly.scale.stages import runner
from harness import run
from scale_compare import Case, sgd
from torch import nn
from torch.distributed.pipelining import stage
from torch.nn import functional
from torch.utils.checkpoint import checkpoint


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 4)

    def forward(self, hidden):
        return hidden + self.linear(hidden).tanh()


class Model(nn.Module):
    """`step(model, layer, hidden)` runs a layer, and `end(model, states)` returns an additional loss."""

    def __init__(self, step=None, end=None, layer=Layer):
        super().__init__()
        self.first, self.layers, self.head = nn.Linear(4, 4), nn.ModuleList(layer() for _ in range(4)), nn.Linear(4, 4)
        self.step, self.end = step or (lambda model, layer, hidden: layer(hidden)), end or (lambda model, states: 0)
        self.losses = []

    def forward(self, inputs):
        states = [self.first(inputs)]
        for layer in self.layers:
            states.append(self.step(self, layer, states[-1]))
        return functional.mse_loss(self.head(states[-1]), inputs) + self.end(self, states)


class Returns(Layer):
    def forward(self, hidden):
        output = super().forward(hidden)
        return output, {"loss": output.square().mean()}


def returned(model, layer, hidden):
    hidden, results = layer(hidden)
    model.losses.append(results["loss"])
    return hidden


def drained(model, states):
    total = sum(model.losses)
    model.losses.clear()
    return total


class Keeps(Layer):
    def forward(self, hidden):
        output = super().forward(hidden)
        self.linear.loss = output.square().mean()
        return output


class Collects(Layer):
    def forward(self, hidden, collect):
        output = super().forward(hidden)
        collect(output.square().mean())
        return output


class Adds(Layer):
    def forward(self, hidden, context):
        output = super().forward(hidden)
        context.total = context.total + output.square().mean()
        context.total += output.mean()
        return output


def adding(model, layer, hidden):
    if layer is model.layers[0]:
        model.context = SimpleNamespace(total=0)
    return layer(hidden, model.context)


class Caches(Layer):
    """All layers share one lazily filled table, as with rotary embeddings."""

    def forward(self, hidden):
        if getattr(self.table, "values", None) is None:
            self.table.values = torch.arange(4.0).cos()
        return super().forward(hidden * self.table.values)


def caching():
    model, table = Model(layer=Caches), nn.Module()
    for layer in model.layers:
        layer.table = table
    return model


def repeated():
    model = Model()
    model.layers = nn.ModuleList([Layer(), Layer()] * 2)
    return model


def unused_tie():
    model = Model()
    model.spare = nn.Linear(4, 4)
    model.spare.weight = model.first.weight
    return model


def head_first():
    model = Model()
    model._modules = dict(reversed(model._modules.items()))
    return model


def attributes(model, states):
    return sum(each.loss for each in model.modules() if hasattr(each, "loss"))


class Masks(Layer):
    def forward(self, hidden, mask, context):
        context["depth"] += 1
        mask.mul_(hidden > -1)
        return super().forward(hidden * mask.clone()) / context["depth"]


class Mutates(Model):
    """The model changes its batch in place, and the layers change their arguments."""

    def forward(self, inputs):
        hidden, mask, context = self.first(inputs.mul_(0.5)), torch.ones_like(inputs), {"depth": 0}
        for layer in self.layers:
            hidden = layer(hidden, mask, context)
        return functional.mse_loss(self.head(hidden), inputs)


class Taps(Model):
    """A hook collects features in a local list, and a callback adds to a local variable."""

    def forward(self, inputs):
        hidden, features, total = self.first(inputs), [], 0

        def add(loss):
            nonlocal total
            total = total + loss

        for layer in self.layers:
            with layer.linear.register_forward_hook(lambda module, args, output: features.append(output)):
                hidden = layer(hidden, add)
        return functional.mse_loss(self.head(hidden), inputs) + sum(features).square().mean() + total


class Chooses(Layer):
    def forward(self, hidden):
        return (output := super().forward(hidden)), output.argmax(-1, keepdim=True)


def chosen(model, layer, hidden):
    hidden, indices = layer(hidden)
    return hidden * hidden.gather(1, indices).sigmoid()


class Repeats(Layer):
    """The trial run of a later stage gets zeros, and so sees each weight used only once."""

    def forward(self, hidden):
        return self.linear(self.linear(hidden) * self.linear.bias) if hidden.any() else hidden * self.linear.bias


MODELS = {
    "a branch that depends on the data": partial(Model, layer=Repeats),
    "integer results": partial(Model, chosen, layer=Chooses),
    "changes in place": partial(Mutates, layer=Masks),
    "hooks and local variables": partial(Taps, layer=Collects),
    "skip connections": partial(Model, end=lambda model, states: (states[0] * states[1] * states[-1]).mean()),
    "a detached state": partial(Model, end=lambda model, states: functional.mse_loss(states[-1], states[1].detach())),
    "operations between layers": partial(Model, lambda model, layer, hidden: layer(hidden).mul_(0.5).add_(1)),
    "returned losses": partial(Model, returned, drained, Returns),
    "losses in attributes": partial(Model, end=attributes, layer=Keeps),
    "a callback": partial(Model, lambda model, layer, hidden: layer(hidden, model.losses.append), drained, Collects),
    "a shared object": partial(Model, adding, lambda model, states: model.context.total, Adds),
    "a parameter on both sides": partial(Model, end=lambda model, states: (states[-1] @ model.first.weight).mean()),
    "checkpointing": partial(Model, lambda model, layer, hidden: checkpoint(layer, hidden, use_reentrant=False)),
    "direct calls of forward": partial(Model, lambda model, layer, hidden: layer.forward(hidden)),
    "a shared cache": caching,
    "repeated layers": repeated,
    "a tie that one stage does not use": unused_tie,
    "modules in another order": head_first,
}


def case(make, samples=8, size=4):
    return Case(make, list(torch.randn(samples, 4, generator=torch.Generator().manual_seed(1))), size, clip=1.0)


def check_with_evaluation(name, plan):
    each = case(MODELS[name])
    try:
        _, model = each.check(plan)
        whole, inputs = copy.deepcopy(each.reference()[0]), torch.stack(each.data)
        whole.load_state_dict(each.reference()[1])
        with torch.no_grad():
            for _ in range(2):
                torch.testing.assert_close(model(inputs.clone()), whole(inputs.clone()))
    except Exception as error:
        raise AssertionError(f"{name} under {plan}") from error


@pytest.mark.slow
def test_results_of_earlier_stages_reach_the_loss():
    def body(rank):
        for name in MODELS:
            check_with_evaluation(name, "pp=2 schedule=dualpipe microbatch=2")

    run(2, body)


def test_the_backward_pass_is_split_where_the_graph_allows_it():
    def body(rank):
        for make, halves in (Model, 8), (MODELS["a branch that depends on the data"], 0):
            with mock.patch.object(stage, "stage_backward_weight", wraps=stage.stage_backward_weight) as second_half:
                case(make).check("pp=2 schedule=zero-bubble")
            assert second_half.call_count == rank * halves

    run(2, body)


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, plan",
    [(2, "pp=2"), (4, "pp=4 schedule=zero-bubble"), (4, "pp=2 zero=3 schedule=interleaved"), (4, "pp=2 tp=2")],
)
def test_results_of_earlier_stages_under_other_plans(ranks, plan):
    def body(rank):
        for name, make in MODELS.items():
            if name == "changes in place" and "tp=2" in plan:
                with pytest.raises(scale.PlanError, match="tp=2 does not fit layers.0: .* in place"):
                    case(make).train(plan)
            else:
                check_with_evaluation(name, plan)

    run(ranks, body, watchdog=900)


def test_a_layer_whose_forward_is_called_directly_is_gathered():
    run(2, lambda rank: [check_with_evaluation("direct calls of forward", f"zero={stage}") for stage in (1, 3)])


COLLECTED = []


class Global(Layer):
    def forward(self, hidden):
        COLLECTED.append((output := super().forward(hidden)).square().mean())
        return output


def looped(model, states):
    return model.layers[0](states[-1]).mean()


def shared_statistics():
    model = Model(end=lambda model, states: model.first(states[-1]).mean())
    model.first = nn.BatchNorm1d(4)
    return model


def test_what_is_sent_and_what_is_refused():
    def body(rank):
        for name, tensors in ("operations between layers", 1), ("losses in attributes", 3):
            route = runner(case(MODELS[name]).train("pp=2")[0].parts[0]).route
            assert len(route.received + route.sent) == tensors, name
        reentrant = partial(Model, lambda model, layer, hidden: checkpoint(layer, hidden, use_reentrant=True))
        for make, message in (
            (partial(Model, layer=Global), "keeps a result, such as an auxiliary loss, in a global variable"),
            (partial(Model, end=looped), "stage 1 needs layers.0.linear.bias, which is in a layer of stage 0"),
            (reentrant, "layers.0 is called inside reentrant checkpointing"),
            (shared_statistics, "stage 1 needs first.* running statistics cannot be shared"),
        ):
            with pytest.raises(scale.PlanError, match=message):
                case(make).train("pp=2 microbatch=2")

    run(2, body)


def residual(model, layer, hidden):
    return checkpoint(lambda states: states + layer(states).tanh(), hidden, use_reentrant=False)


@pytest.mark.parametrize(
    "make, message",
    [
        (
            partial(Model, end=lambda model, states: model.first(states[-1]).mean() if model.losses else 0),
            "calls first",
        ),
        (partial(Model, end=lambda model, states: states[1].mean() if model.losses else 0), "a result of layers.0"),
        (partial(Model, residual), "checkpointing recomputes layers.1 in a stage that does not have this layer"),
    ],
)
def test_a_stage_refuses_to_compute_with_what_it_lacks(make, message):
    def train():
        running = scale.start("pp=2")
        running.shard(make(), sgd)
        for _ in range(4):
            running.step(torch.ones(1, 4))
        running.parts[0].losses.append(1)
        running.step(torch.ones(1, 4))

    def body(rank):
        # The first stage waits for a gradient until the other rank ends.
        with pytest.raises(scale.PlanError, match=message) if rank else pytest.raises(dist.DistError):
            train()

    run(2, body)


class Drops(Layer):
    def forward(self, hidden):
        return hidden + functional.dropout(self.linear(hidden))


def test_random_numbers():
    class Passes(Layer):
        def forward(self, hidden):
            return hidden + 0 * random.random() * functional.dropout(self.linear(hidden))

    class Denoises(Model):
        """All stages run the code before the layers, and must draw the same target there."""

        def forward(self, inputs):
            hidden = noise = torch.randn_like(inputs) + random.random() + numpy.random.rand()
            for layer in self.layers:
                hidden = layer(hidden)
            return functional.mse_loss(hidden, noise)

    class Pairs(Model):
        """Checkpointing must draw the masks of the first pass again."""

        def forward(self, inputs):
            hidden = self.first(inputs)
            for at in 0, 2:
                hidden = self.step(lambda states, at=at: self.layers[at + 1](self.layers[at](states)), hidden)
            return functional.mse_loss(self.head(hidden), inputs)

    def body(rank):
        numpy.random.seed(rank)
        running = scale.start("pp=2 schedule=interleaved")
        running.shard(Denoises(layer=Passes), sgd)
        before = random.getstate()
        assert running.step(torch.ones(4, 4)) == 0
        assert random.getstate() == before
        steps = (lambda function, hidden: function(hidden)), partial(checkpoint, use_reentrant=False)
        plain, recomputed = (case(partial(Pairs, step, layer=Drops)).train("pp=2")[1].state_dict() for step in steps)
        torch.testing.assert_close(plain, recomputed)
        # The checks before the first step turn dropout off for a moment, in all copies of the model.
        original = Model(layer=lambda: nn.Sequential(Layer(), nn.Dropout(0.5)))
        (running := scale.start("pp=2")).shard(original, sgd)
        running.step(torch.ones(4, 4))
        assert {each.p for part in (original, *running.parts) for each in part.modules() if hasattr(each, "p")} == {0.5}

    run(2, body)


def test_changes_between_steps():
    """At first no gradient goes back to the first of the four stages, and no state skips a stage."""

    def body(rank):
        whole = Model(end=lambda model, states: model.factor and model.factor * states[1].square().mean())
        whole.factor = 0
        for module in whole.first, whole.layers[0]:
            module.requires_grad_(False)
        running, original = scale.start("pp=2 schedule=interleaved"), copy.deepcopy(whole)
        model, _ = running.shard(original, lambda params: torch.optim.SGD(params.names, 0.1))
        optimizer = torch.optim.SGD(whole.parameters(), 0.1)
        for changed, change in (
            (model, lambda each: None),
            (model, lambda each: each.requires_grad_(True)),
            (original, lambda each: setattr(each, "factor", 0.3)),
            (model, lambda each: setattr(each, "factor", 0.1)),
        ):
            change(whole), change(changed)
            optimizer.zero_grad()
            (wanted := whole(torch.ones(4, 4))).backward()
            optimizer.step()
            torch.testing.assert_close(running.step(torch.ones(4, 4)), wanted.detach())
        original.eval()
        with torch.no_grad():
            torch.testing.assert_close(model(torch.ones(4, 4)), whole(torch.ones(4, 4)))
        assert not any(each.training for each in model.modules() if isinstance(each, Layer))

    run(2, body)


def test_a_compiled_model_compiles_its_layers():
    def body(rank):
        graphs = []
        compiled = partial(torch.compile, backend=lambda graph, inputs: graphs.append(graph) or graph)
        case(MODELS["losses in attributes"]).check("pp=2 schedule=dualpipe", before=compiled)
        assert graphs

    run(2, body)


class Centers(Model):
    """The end of `forward` updates a buffer that its beginning reads."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, inputs):
        hidden = self.first(inputs - self.center)
        for layer in self.layers:
            hidden = layer(hidden)
        self.center.lerp_(hidden.detach().mean(0), 0.5)
        return functional.mse_loss(self.head(hidden), inputs)


def test_all_stages_have_the_buffers_that_the_last_one_updates():
    def body(rank):
        each = case(Centers, 3, 1)
        whole = copy.deepcopy(each.reference()[0])
        _, model = each.check("pp=2 schedule=dualpipe")
        assert all(torch.equal(part.center, model.state_dict()["center"]) for part in model)
        assert not torch.equal(model.center, whole.center)

    run(2, body)


class Words(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.layers = nn.Embedding(8, 4), nn.Sequential(Layer(), Layer())

    def forward(self, tokens):
        return functional.cross_entropy(self.layers(self.embed(tokens.clamp(0))).flatten(0, 1), tokens.flatten())


def test_replicas_may_have_different_shapes():
    """Under `zero`, trial runs and groups of microbatches contain collectives."""

    def body(rank):
        # The ranks have 7 and 6 samples, so only the first has a smaller last microbatch.
        case(Model, 26, 13).check("pp=2 zero=3 microbatch=2")
        lengths = [3, 3, 3, 3, 3, 3, 3, 5]
        pad = partial(nn.utils.rnn.pad_sequence, batch_first=True, padding_value=-100)
        data = [torch.arange(at, at + length) % 4 for at, length in enumerate(lengths)]
        Case(Words, data, 4, loader={"collate_fn": pad}).check("pp=2 zero=3")

    run(4, body)
