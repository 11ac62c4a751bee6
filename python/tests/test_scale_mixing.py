"""Loops and collators that compute with a batch without gradients: equal to one process, or refused."""

import copy
import pickle
from dataclasses import replace
from functools import partial
from itertools import product

import numpy
import pytest
import torch
from firefly import scale
from firefly.scale.results import gather_results
from harness import run
from scale_compare import Case, sgd, whole
from test_scale_defaults import pairs, tower
from torch import nn
from torch.nn import functional as F
from torch.utils.data import default_collate


def mixup(inputs):
    return 0.7 * inputs + 0.3 * inputs[torch.randperm(len(inputs))]


def cutmix(inputs):
    inputs[:, :2] = inputs.flip(0)[:, :2]
    return inputs


def positives(output, target):
    labels = (target > 0).long()
    weight = (labels == 0).sum() / labels.sum()
    return F.binary_cross_entropy_with_logits(output, labels.float(), pos_weight=weight)


def classes(output, target):
    labels = target.argmax(1)
    return F.cross_entropy(output, labels, weight=1 / (1 + labels.bincount(minlength=4)))


def advantages(output, target):
    advantage = target[:, 0] - output[:, 1].detach()
    return (output[:, 0] * (advantage - advantage.mean())).mean()


def case(prepare=lambda inputs: inputs, loss=F.mse_loss):
    return Case(tower, pairs(24), 12, manual=lambda model, batch: loss(model(prepare(batch[0])), batch[1]))


def mixing_collator(samples):
    assert len(samples) % 2 == 0
    inputs, target = default_collate(samples)
    return cutmix(inputs), target


def test_mixed_samples_are_refused():
    cases = {
        "the loop computes the model's input": [case(mixup), case(cutmix), case(lambda inputs: inputs - inputs.mean())],
        "a statistic of the batch": [case(loss=each) for each in (positives, classes, advantages)],
        "the collator computes": [replace(case(), loader={"collate_fn": mixing_collator})],
    }

    def body(rank):
        for cause, alike in cases.items():
            for each in alike:
                with pytest.raises(scale.PlanError, match=f"{cause}.*pass `exact=False`"):
                    each.train("dp=2")
            replace(alike[0], shard={"exact": False}).train("dp=2")
        running = scale.start("zero=3")
        running.shard(tower(), sgd, F.mse_loss)
        with pytest.raises(scale.PlanError, match="the loop computes the model's input"):
            for inputs, target in running.batches(pairs(24), 12):
                running.step((mixup(inputs), target))

    run(2, body)


def loop(body, plan="dp=2", data=None, size=12, **options):
    """Trains for one epoch, and returns the weights. `body` computes a step's gradients."""
    torch.manual_seed(0)
    model, data = tower(), data or pairs(48)
    if plan:
        running = scale.start(plan)
        model, optimizer = running.shard(model, sgd, **options)
        batches = running.batches(data, size, shuffle=False)
    else:
        optimizer, batches = sgd(model.parameters()), torch.utils.data.DataLoader(data, size)
    for step, (inputs, target) in enumerate(batches):
        body(model, inputs, target, step)
        optimizer.step()
        optimizer.zero_grad()
    return [param.detach() for param in model.parameters()]


def test_mixing_that_starts_later_is_refused():
    def preparing(prepare):
        return lambda model, inputs, target, step: F.mse_loss(model(prepare(inputs * 2 - 1, step)), target).backward()

    def by_weight(inputs, step):
        kept = 0.7 if step > 1 else 1.0
        return kept * inputs + (1 - kept) * inputs.flip(0)

    def by_order(inputs, step):
        return 0.7 * inputs + 0.3 * inputs[torch.arange(len(inputs)).roll(3 if step > 1 else 0)]

    def after_backward(model, inputs, target, step):
        F.mse_loss(model(inputs), target).backward()
        F.mse_loss(model(cutmix(inputs.clone())), target).backward()

    def statistic(model, inputs, target, step):
        (advantages if step > 1 else F.mse_loss)(model(inputs), target).backward()

    def from_third(mix):
        return preparing(lambda inputs, step: mix(inputs) if step > 1 else inputs)

    def body(rank):
        mixes = cutmix, lambda inputs: inputs - inputs.mean(), lambda inputs: inputs + inputs.roll(3, 0)
        for each in *map(from_third, mixes), preparing(by_weight), preparing(by_order), after_backward:
            with pytest.raises(scale.PlanError, match="the loop computes the model's input"):
                loop(each)
        with pytest.raises(scale.PlanError, match="a statistic of the batch"):
            loop(statistic)
        for each in lambda inputs: inputs.flip(1), lambda inputs: inputs.t().sin().t(), through_numpy:
            torch.testing.assert_close(loop(from_third(each)), loop(from_third(each), None))

    run(2, body)


def test_parts_of_a_batch_are_treated_alike_or_refused():
    def halves(first, second, cut_output=False, together=True):
        def body(model, inputs, target, step):
            half, output = len(inputs) // 2, model(inputs) if cut_output else None
            losses = (
                loss(output[rows] if cut_output else model(inputs[rows] + 1), target[rows]) / 2
                for loss, rows in ((first, slice(half)), (second, slice(half, None)))
                if loss
            )
            for each in [sum(losses)] if together else losses:
                each.backward()

        return body

    def uneven(weigh):
        def body(model, inputs, target, step):
            for some, wanted in zip(inputs.split(4), target.split(4), strict=True):
                (F.mse_loss(model(some), wanted) * weigh(some, inputs)).backward()

        return body

    def logged_part(model, inputs, target, step):
        with torch.no_grad():
            F.l1_loss(model(inputs[:2]), target[:2])
        F.mse_loss(model(inputs), target).backward()

    def body(rank):
        for options in {}, {"cut_output": True}, {"together": False}:
            for second in F.l1_loss, None:
                with pytest.raises(scale.PlanError, match="takes 3 of this rank's 6 samples by their position"):
                    loop(halves(F.mse_loss, second, **options))
            alike = halves(F.mse_loss, F.mse_loss, **options)
            torch.testing.assert_close(loop(alike), loop(alike, None))
        loop(halves(F.mse_loss, F.l1_loss), exact=False)
        for each in halves(F.mse_loss, lambda *pair: 3 * F.mse_loss(*pair)), uneven(lambda *_: 0.5):
            with pytest.raises(scale.PlanError, match="chunks whose samples get different weights"):
                loop(each)
        for each in uneven(lambda some, inputs: len(some) / len(inputs)), logged_part:
            torch.testing.assert_close(loop(each), loop(each, None))

    run(2, body)


def test_losses_that_depend_on_the_position_are_refused():
    def reducing(reduce, first=0):
        def body(model, inputs, target, step):
            losses = (model(inputs) - target).square()
            (reduce(losses, target, step) if step >= first else losses.mean()).backward()

        return body

    def ramp(losses):
        return torch.linspace(0.1, 1, len(losses))

    def first_half(losses):
        return torch.arange(len(losses)) < len(losses) // 2

    by_position = (
        lambda losses, *_: (losses.mean(1) * ramp(losses)).mean(),
        lambda losses, *_: (losses / ramp(losses)[:, None]).sum(),
        lambda losses, *_: F.binary_cross_entropy_with_logits(losses[:, 0], torch.ones(len(losses)), ramp(losses)),
    )
    masks = (
        lambda losses, *_: (losses.mean(1) * first_half(losses)).mean(),
        lambda losses, *_: torch.where(first_half(losses), losses[:, 0], losses[:, 1]).mean(),
    )
    annealed = reducing(lambda losses, _, step: (losses.mean(1) * ramp(losses) ** (1 + step)).mean())
    cases = [(reducing(each, first), {}) for each in by_position[::2] for first in (0, 2)]
    cases += [(reducing(by_position[1]), {"size": 11}), (annealed, {})]
    cases += [(reducing(each), {"data": pairs(100), "size": 4}) for each in masks]

    # Each rank has four samples, as many as there are outputs, and their classes are always in the same order.
    cyclic = [(inputs, torch.eye(4)[at % 4]) for at, (inputs, _) in enumerate(pairs(32))]
    weights = torch.tensor([0.1, 0.2, 0.3, 0.4])
    by_sample_or_output = (
        lambda losses, target, _: (losses.mean(1) * weights[target.argmax(1)]).mean(),
        lambda losses, *_: (losses.mean(1) * losses.detach().mean(1).sigmoid()).mean(),
        lambda losses, *_: (losses * weights).mean(),
        lambda losses, *_: (losses.mean(0) * weights).sum(),
        lambda losses, *_: losses.mean(0)[1:].sum(),
    )

    def body(rank):
        for each, options in cases:
            with pytest.raises(scale.PlanError, match="weighs the samples by their position"):
                loop(each, **options)
        with pytest.raises(scale.PlanError, match="takes 3 of this rank's 6 samples by their position"):
            loop(reducing(lambda losses, *_: losses[: len(losses) // 2].mean(), first=2))
        for each in map(reducing, by_sample_or_output):
            torch.testing.assert_close(loop(each, data=cyclic, size=8), loop(each, None, cyclic, 8))

    run(2, body)


def test_coupling_that_starts_later_is_refused():
    def adding(extra, weight=lambda step: step >= 2):
        def body(model, inputs, target, step):
            output = model(inputs)
            loss = F.mse_loss(output, target)
            (loss + weight(step) * extra(output) if weight(step) else loss).backward()

        return body

    def contrastive(output):
        return F.cross_entropy(output @ output.T, torch.arange(len(output)))

    def body(rank):
        with pytest.raises(scale.PlanError, match="neither a mean nor a sum"):
            loop(adding(contrastive, lambda step: step / 3))
        with pytest.raises(scale.PlanError, match="depends on the outputs for the others"):
            loop(adding(lambda output: F.triplet_margin_loss(output, -output, output.roll(1, 0))))
        # Each rank has as many samples as there are outputs.
        with pytest.raises(scale.PlanError, match="takes 2 of this rank's 4 samples by their position"):
            loop(adding(lambda output: output[: len(output) // 2].square().mean()), size=8)
        harmless = adding(lambda output: output.logsumexp(1).square().mean())
        for plan in "dp=2", "zero=3":
            torch.testing.assert_close([*map(whole, loop(harmless, plan))], loop(harmless, None))

    run(2, body)


def test_a_count_that_may_be_clamped_is_right_or_refused():
    # In each batch of 12, the first rank has no positive sample or one, and the second has three.
    data = [
        (inputs, target.abs() * (1 if at % 12 > 8 or at == 12 else -1)) for at, (inputs, target) in enumerate(pairs(24))
    ]

    def dividing(total):
        def body(model, inputs, target, step):
            positive = target[:, 0] > 0
            (total((model(inputs) - target).square().sum(1), positive) / positive.sum().clamp(min=1)).backward()

        return body

    def globally(model, inputs, target, step):
        count = gather_results((target[:, 0] > 0).sum(), None, None).sum()
        ((model(inputs) - target).square().sum() / count.clamp(min=1)).backward()

    def over_time(model, inputs, target, step):
        output = model(inputs)
        (sum(F.mse_loss(output[:, at], target[:, at]) for at in range(4)) / 4).backward()

    def body(rank):
        for total in lambda losses, mask: losses[mask].sum(), lambda losses, mask: (losses * mask).sum():
            torch.testing.assert_close(loop(dividing(total), data=data), loop(dividing(total), None, data))
        everything = dividing(lambda losses, _: losses.sum())
        torch.testing.assert_close(loop(globally, data=data, reduction="sum"), loop(everything, None, data))
        torch.testing.assert_close(loop(over_time, data=pairs(14), size=7), loop(over_time, None, pairs(14), 7))
        with pytest.raises(scale.PlanError, match="may be a clamped 0"):
            loop(everything, data=data[:6] * 2)
        running = scale.start("dp=2")
        running.shard(tower(), sgd, lambda y, t: (y - t).square().sum() / (t[:, 0] > 0).sum().clamp(min=1))
        with pytest.raises(scale.PlanError, match="may be a clamped 0"):
            running.step(default_collate(data[:6]))

    run(2, body)


def test_the_trial_sees_more_than_a_small_microbatch():
    def balanced(output, target):
        return (loss := F.mse_loss(output, target)) / loss.detach()

    def first_two(output, target):
        return F.mse_loss(output, target) + output[:2].square().mean()

    def body(rank):
        for loss in balanced, first_two, of_losses(lambda losses: (losses / losses.detach().mean()).mean()):
            running = scale.start("dp=2 microbatch=2")
            running.shard(tower(), sgd, loss)
            with pytest.raises(scale.PlanError, match="neither a mean nor a sum"):
                running.step(default_collate(pairs(12)[rank::2]))

    run(2, body)


def of_losses(reduce):
    return lambda output, target: reduce((output - target).square().mean(1))


def test_a_selection_by_a_statistic_is_refused():
    half = torch.tensor(3)
    selections = (
        lambda losses: losses[losses < losses.median()].mean(),
        lambda losses: losses[losses < losses.median().item()].mean(),
        lambda losses: losses[losses.detach().topk(len(losses) // 2).indices].mean(),
        lambda losses: (losses * (losses.argsort().argsort() < half)).mean(),
        lambda losses: (losses - losses.median()).relu().mean(),
    )
    by_target = (
        lambda y, t: (y - t)[t[:, 0] > t[:, 0].median()].square().mean(),
        lambda y, t: F.mse_loss(y, t / (t.std().item() + 1e-8)),
    )
    harmless = (
        of_losses(lambda losses: losses[losses < 2.5].mean()),
        of_losses(lambda losses: losses[losses.argsort()].mean() + 0 * (losses < losses.median()).sum().item()),
        lambda y, t: (errors := (y - t).square())[errors > errors.median(1, keepdim=True).values].mean(),
    )

    def before_forward(model, inputs, target, step):
        with torch.no_grad():
            hardest = (model(inputs) - target).square().sum(1).topk(3).indices
        F.mse_loss(model(inputs[hardest]), target[hardest]).backward()

    def later(model, inputs, target, step):
        (of_losses(selections[0]) if step > 1 else F.mse_loss)(model(inputs), target).backward()

    def body(rank):
        for loss in *map(of_losses, selections), *by_target:
            with pytest.raises(scale.PlanError, match="a statistic of the batch"):
                case(loss=loss).train("dp=2")
        # The three hardest of six samples are often those of their halves by chance.
        with pytest.raises(scale.PlanError, match="neither a mean nor a sum"):
            Case(tower, pairs(12), 12, of_losses(selections[2])).train("dp=2")
        for each in before_forward, later:
            with pytest.raises(scale.PlanError, match="a statistic of the batch|from other samples"):
                loop(each)
        for loss in harmless:
            case(loss=loss).check("dp=2")

    run(2, body)


def test_the_hardest_tokens_are_found_behind_large_logits(monkeypatch):
    monkeypatch.setattr(scale.mixing, "_MAX_ACTIVATIONS", 12)

    def hardest(output, target):
        losses = F.cross_entropy(
            output.view(-1, 2, 2).flatten(0, 1), (target[:, :2] > 0).long().flatten(), reduction="none"
        )
        return losses[losses >= losses.median()].mean()

    def body(rank):
        with pytest.raises(scale.PlanError, match="a statistic of the batch"):
            case(loss=hardest).train("dp=2")

    run(2, body)


class Mixer(nn.Module):
    """Mixes its inputs from the call with the number `start`."""

    def __init__(self, mix, start):
        super().__init__()
        self.layers, self.mix, self.start, self.calls = tower(), mix, start, 0

    def forward(self, inputs):
        self.calls += 1
        return self.layers(self.mix(inputs) if self.calls >= self.start else inputs)


def test_mixing_inside_the_model_is_refused_whenever_it_starts():
    def flipped(inputs):
        return torch.lerp(inputs, inputs.flip(0), numpy.random.beta(2, 2))

    def noisy(inputs):
        return inputs + 1e-2 * torch.from_numpy(numpy.random.randn(*inputs.shape)).float()

    def body(rank):
        for mix, start, data in (mixup, 1, pairs(8)), (flipped, 2, pairs(16)), (flipped, 3, pairs(40)):
            for manual in False, True:
                mixing = Case(lambda mix=mix, start=start: Mixer(mix, start), data, 8, F.mse_loss)
                with pytest.raises(scale.PlanError, match="depends on the other samples|neither a mean nor a sum"):
                    mixing.train("dp=2", manual)
        Case(lambda: Mixer(noisy, 1), pairs(16), 8, F.mse_loss).train("dp=2", manual=True)

    run(2, body)


def draw_with_torch(seed, **options):
    return with_noise(torch.Generator().manual_seed(seed), lambda each, n: torch.randn(n, generator=each), options)


def draw_with_numpy(seed, **options):
    return with_noise(
        numpy.random.default_rng(seed), lambda each, n: torch.tensor(each.normal(size=n)).float(), options
    )


def with_noise(generator, draw, options):
    """The loss of `run.step` has the noise as its target."""
    case = Case(
        tower, pairs(24), 12, lambda output, _: F.mse_loss(output, draw(generator, output.shape)), shard=options
    )
    case.generator = generator
    return case


def test_noise_that_all_ranks_share_is_refused():
    def noisy(generator, use):
        def body(model, inputs, target, step):
            inputs, target = use(inputs, target, torch.randn(inputs.shape, generator=generator))
            F.mse_loss(model(inputs), target).backward()

        return body

    def body(rank):
        for use in (
            lambda x, t, noise: (x + 0.1 * noise, t),
            lambda x, t, noise: (noise, t),
            lambda x, t, noise: (x, noise),
        ):
            with pytest.raises(scale.PlanError, match="the same noise.*add the rank to the seed"):
                loop(noisy(torch.Generator().manual_seed(1), use))
            for generator in None, torch.Generator().manual_seed(1 + rank):
                loop(noisy(generator, use))
        for draw in draw_with_torch, draw_with_numpy:
            with pytest.raises(scale.PlanError, match="the same noise.*add the rank to the seed"):
                draw(1).train("dp=2")
            # The trial leaves the generator as it was.
            weights = [[*draw(1 + rank, **options).train("dp=2")[1].parameters()] for options in ({}, {"exact": False})]
            torch.testing.assert_close(*weights)

    run(2, body)


def sorted_samples(model, batch):
    order = batch[0][:, 0].argsort()
    return F.mse_loss(model(batch[0][order]), batch[1][order])


def sorting_collator(samples):
    return default_collate(sorted(samples, key=lambda sample: float(sample[0][0])))


def logged(output, target):
    explained = 1 - (output - target).square().sum() / (output - target.mean(0)).square().sum()
    assert repr(target).startswith("tensor(") and not explained.isnan()
    assert type(pickle.loads(pickle.dumps(target))) is torch.Tensor and torch.equal(copy.deepcopy(target), target)
    return F.mse_loss(output, target)


def through_numpy(inputs):
    inputs.numpy()[:] *= 2
    return inputs + 1


def with_gradients(model, batch):
    inputs = batch[0].clone().requires_grad_()
    return F.mse_loss(model(inputs * batch[1].sign()), batch[1])


def test_work_on_single_samples_equals_one_process():
    cases = {
        "each sample's mean": case(lambda inputs: inputs - inputs.mean(1, keepdim=True)),
        "in place": case(lambda inputs: inputs.mul_(2).t().clamp_(-1, 1).t()),
        "numpy": case(through_numpy),
        "a loop": case(lambda inputs: torch.stack([each / each.norm() for each in inputs])),
        "compiled": case(torch.compile(lambda inputs: inputs.sin() * 2, backend="eager", fullgraph=True)),
        "a tensor as a bound": case(lambda inputs: inputs[:, : (inputs < 9).sum(1).max()]),
        "selected": case(loss=lambda y, t: F.mse_loss(y[t > 0], t[t > 0])),
        "logged": case(loss=logged),
        "sorted": replace(case(), manual=sorted_samples),
        "sorted by the collator": replace(case(), loader={"collate_fn": sorting_collator}),
        "inputs with gradients": replace(case(), manual=with_gradients),
    }

    def body(rank):
        for name, each in cases.items():
            assert each.error(each.train("dp=2")[1]) < 1e-4, name

    run(2, body)


def test_the_check_leaves_no_trace():
    def draws(**options):
        running, generator, found = scale.start("dp=2"), torch.Generator().manual_seed(1), []
        model, _ = running.shard(tower(), sgd, **options)
        total = torch.zeros(4)
        for inputs, target in running.batches(pairs(24), 12):
            noisy = F.dropout(inputs) + torch.normal(inputs, generator=generator)
            total += noisy.sum(0)
            F.mse_loss(model(noisy), target).backward()
            found += [inputs, noisy]
        assert {type(each) for each in (total, *found)} == {torch.Tensor}
        return total, found

    run(2, lambda rank: torch.testing.assert_close(draws(), draws(exact=False), rtol=0, atol=0))


class Switched(nn.Module):
    """Mixes its inputs or its activations while the script says so."""

    def __init__(self):
        super().__init__()
        self.layers, self.mixes, self.weight = tower(), None, 0.0

    def forward(self, inputs):
        inputs = torch.lerp(inputs, inputs.flip(0), self.weight) / 2 if self.mixes == "always" else inputs / 2
        if self.mixes == "inputs" or (self.mixes == "sometimes" and numpy.random.random() < 0.3):
            inputs = inputs - inputs.mean(0)
        hidden = self.layers(inputs)
        return hidden + hidden.roll(1, 0) if self.mixes == "activations" else hidden


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(pairs(64))


def switched(plan, setting, manual=False, loss=F.mse_loss, wrap=lambda model: model):
    """Trains eight steps on a stream. The scheduled trials are in the first, the fourth, and after the last."""
    running, net = scale.start(plan), Switched()
    model, optimizer = running.shard(net, sgd, loss)
    model = wrap(model)
    for inputs, target in running.batches(Stream(), 8):
        vars(net).update(setting(running.steps))
        if manual:
            loss(model(inputs), target).backward()
            optimizer.step()
            optimizer.zero_grad()
        else:
            running.step((inputs, target))
        assert type(inputs.clone().detach()).__name__ != "_Traced"
    return running


@pytest.mark.slow
def test_mixing_between_two_trials_is_refused(monkeypatch):
    def sixth(mixes):
        return lambda step: {"mixes": mixes if step == 5 else None}

    def body(rank):
        refused = partial(pytest.raises, scale.PlanError, match="depends on the other samples|neither a mean nor a sum")
        plans = ("dp=2", True), ("zero=3", True), ("zero=3", False), ("tp=2 microbatch=4", False), ("pp=2", False)
        for (plan, manual), mixes in product(plans, ("inputs", "activations")):
            with refused():
                switched(plan, sixth(mixes), manual)
        # The operations stay the same, so only the trial after the loop sees this.
        with refused():
            switched("dp=2", lambda step: {"mixes": "always", "weight": 0.3 * (step > 5)})
        state = {}
        with refused():
            switched("dp=2", lambda step: state.update(on=step == 5) or {}, loss=partial(rooted, state))
        # Only the second rank mixes in the sixth step, and not in the first trial that follows.
        with refused():
            switched("dp=2", lambda step: numpy.random.seed(5 * rank) or sixth("sometimes")(step))
        monkeypatch.setattr(scale.equality, "_MAX_EXTRA_TRIALS", 0)
        switched("dp=2", sixth("inputs"))

    run(2, body)


def rooted(state, output, target):
    return F.mse_loss(output - output.mean(0) if state["on"] else output, target)


def test_a_steady_model_gets_no_extra_trial_and_is_compiled_once():
    def body(rank):
        graphs = []

        def backend(graph, _):
            graphs.append(graph)
            return graph

        def compiled(model):
            model.module.compile(backend=backend)
            return model

        for plan, manual in ("dp=2", True), ("zero=3", False), ("microbatch=2", False):
            assert switched(plan, lambda _: {}, manual)._trained[0].checks._extra_trials == 0, plan
        switched("dp=2", lambda _: {}, True, wrap=compiled)
        inputs = [
            node.meta["example_value"] for graph in graphs for node in graph.graph.nodes if node.op == "placeholder"
        ]
        assert graphs and not any("Traced" in type(each).__name__ for each in inputs)
        with pytest.raises(scale.PlanError, match="depends on the other samples"):
            switched("dp=2", lambda step: {"mixes": "inputs" if step == 5 else None}, True, wrap=compiled)

    run(2, body)


class Counting(nn.Module):
    """Scales its output by a number that each call changes by `step(inputs)`."""

    def __init__(self, step, count=0, used=True):
        super().__init__()
        self.layers, self.step, self.count, self.used, self.longest = tower(), step, count, used, 0

    def forward(self, inputs):
        self.count += self.step(inputs)
        self.longest = max(self.longest, len(inputs))
        return self.layers(inputs) * (min(1, self.count / 50) if self.used else 1) * (self.longest >= len(inputs))


def test_state_in_attributes_is_right_or_refused():
    def counting(*args, **options):
        return Case(lambda: Counting(*args, **options), pairs(24), 8, F.mse_loss)

    def body(rank):
        for count in 0, torch.zeros(()):
            _, model = counting(lambda _: 1, count).check("microbatch=2")
            assert model.count == 3
        for plan, step in ("dp=2", len), ("dp=2", lambda x: x.abs().mean().item()), ("pp=2", lambda _: 1):
            with pytest.raises(scale.PlanError, match="changes Counting.count, on which the result depends"):
                counting(step).train(plan)
            counting(step, used=False).check(plan)

    run(2, body)
