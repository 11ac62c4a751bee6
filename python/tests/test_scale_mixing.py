"""Loops and collators that compute with a batch without gradients: equal to one process, or refused."""

import copy
import pickle
from dataclasses import replace

import pytest
import torch
from firefly import scale
from harness import run
from scale_compare import Case, sgd
from test_scale_defaults import pairs, tower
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
