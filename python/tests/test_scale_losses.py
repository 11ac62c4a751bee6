"""Losses that a custom loop composes of random operations: equal to one process, or refused."""

import random
from collections import Counter

import pytest
import torch
from firefly import scale
from harness import run
from scale_compare import sgd
from test_scale_defaults import pairs, tower
from torch.utils.data import default_collate

WEIGHTS = torch.linspace(0.5, 1.5, 1000)
ELEMENTWISE = {
    "negate": torch.neg,
    "times 0.7": lambda x: x * 0.7,
    "by 1.3": lambda x: x / 1.3,
    "plus 1": lambda x: x + 1,
    "double": lambda x: x.double(),
    "twice": lambda x: x + x.clone(),
    "tanh": torch.tanh,
    "clamp": lambda x: x.clamp(min=1.1),
}
# These take a dimension other than that of the samples.
WITHIN = {
    "weigh": lambda x, dim: (x.movedim(dim, -1) * WEIGHTS[: x.shape[dim]]).movedim(-1, dim),
    "slice": lambda x, dim: x.narrow(dim, 0, max(x.shape[dim] - 1, 1)),
    "flip": lambda x, dim: x.flip(dim),
    "cat": lambda x, dim: torch.cat([x, x * 0.7], dim),
    "cumsum": lambda x, dim: x.cumsum(dim),
}
REDUCTIONS = "mean", "mean", "sum", "sum", "amax"


def compose(seed, x, trace):
    """Reduces the losses `x` of a batch's outputs to a scalar. No choice depends on the number of samples."""
    choose, samples, rows = random.Random(seed), 0, len(x)
    x = choose.choice([x, x.unflatten(1, (2, 2))])
    for _ in range(choose.randint(1, 5)):
        if not x.ndim:
            break
        step, dim = choose.choice(["element", "within", "reduce", "reduce", "layout"]), choose.randrange(x.ndim)
        if step == "element":
            x = ELEMENTWISE[step := choose.choice([*ELEMENTWISE])](x)
        elif step == "within" and dim != samples:
            x = WITHIN[step := choose.choice([*WITHIN])](x, dim)
        elif step == "reduce":
            x, keep = getattr(x, step := choose.choice(REDUCTIONS)), choose.random() < 0.2
            x = x(dim, keepdim=keep)
            samples = None if samples in (None, dim) else samples - (dim < samples and not keep)
        elif step == "layout":
            step = choose.choice(["transpose", "stack", "flatten"])
            if step == "transpose":
                x, samples = x.transpose(0, dim), {0: dim, dim: 0}.get(samples, samples)
            elif step == "stack":
                x, samples = torch.stack([x, x * 0.7], dim), samples if samples is None else samples + (samples >= dim)
            elif samples == 0:
                x = x.flatten(0, dim)
        trace.append(f"{step} {dim}")
    last = choose.choice(["mean", "sum", "sum by samples"])
    trace.append(last)
    return x.mean() if last == "mean" else x.sum() / rows if last == "sum by samples" else x.sum()


def train(seed, plan, trace):
    torch.manual_seed(0)
    model = tower()
    running = plan and scale.start(plan)
    model, optimizer = running.shard(model, sgd) if plan else (model, sgd(model.parameters()))
    # With 8, each rank has as many samples as there are outputs. With 11, the ranks have different numbers.
    size = (12, 14, 11, 8)[seed % 4]
    # Only a smaller batch shows whether a Python number is the number of samples.
    for data in pairs(size), pairs((size - 2) // 2 * 2):
        for inputs, target in running.batches(data, len(data), shuffle=False) if plan else [default_collate(data)]:
            trace.clear()
            (compose(seed, (model(inputs) - target).square(), trace) * 0.01).backward()
            optimizer.step()
            optimizer.zero_grad()
    return [*model.parameters()]


def outcome(seed):
    trace = []
    try:
        weights = zip(train(seed, "dp=2", trace), train(seed, None, trace), strict=True)
    except scale.PlanError:
        return "refused", seed, trace
    return "equal" if all(torch.allclose(*pair, atol=2e-6) for pair in weights) else "different", seed, trace


@pytest.mark.parametrize("count", [80, pytest.param(3000, marks=pytest.mark.slow)])
def test_composed_losses_are_equal_or_refused(count):
    found, _ = run(2, lambda rank: [*map(outcome, range(count))], watchdog=180 + count / 4)
    assert [each for each in found if each[0] == "different"] == []
    assert Counter(verdict for verdict, *_ in found)["equal"] > count / 2
