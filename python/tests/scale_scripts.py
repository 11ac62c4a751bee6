"""A seeded generator of ordinary training scripts, each of which runs with plain torch and with firefly.scale.

python python/tests/scale_scripts.py 0 500      # prints the outcomes of these seeds
"""

import copy
import itertools
import logging
import random
import sys
import tempfile
import warnings
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import numpy
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
import torch.distributed.pipelining.schedules
from firefly import scale
from firefly.checkpoint import Checkpoints
from firefly.data import Batches
from harness import run
from scale_models import whole
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.optim import lr_scheduler as lr
from torch.utils.data import IterableDataset, TensorDataset

WIDTH, WORDS, LENGTH = 6, 7, 5


def entropy(output, labels, **options):
    return F.cross_entropy(output.flatten(0, 1), labels.flatten(), **options)


def masked_mean(output, labels, count=lambda mask: mask.sum()):
    return entropy(output, labels, reduction="none").sum() / count(labels >= 0)


def dice(output, target):
    scores, target = output.sigmoid(), (target > 0).float()
    return 1 - (2 * (scores * target).sum(0) / (scores.sum(0) + target.sum(0))).mean()


def focal(output, target):
    each = F.cross_entropy(output, target.argmax(-1), reduction="none")
    return ((1 - (-each).exp()).square() * each).mean()


def below_median(output, target):
    losses = (output - target).square().mean(1)
    return losses[losses <= losses.median()].mean()


def hardest_by_index(output, target):
    losses = (output - target).square().mean(1)
    return losses[losses.detach().argsort()[len(losses) // 2 :]].mean()


def loop_with_a_branch(output, target):
    pairs = zip(output, target, strict=True)
    return sum((F.mse_loss if wanted[0] > 0 else F.l1_loss)(row, wanted) for row, wanted in pairs) / len(output)


def two_tokens(output, labels):
    return entropy(output, labels) + 0.3 * entropy(output[:, :-1].flip(-1), labels[:, 1:])


VECTOR_LOSSES = {
    "mean squared": F.mse_loss,
    "two means": lambda y, t: F.l1_loss(y, t) + 0.5 * (1 - F.cosine_similarity(y, t)).mean(),
    "soft labels": lambda y, t: F.cross_entropy(y, t.softmax(-1)),
    "divergence": lambda y, t: F.kl_div(y.log_softmax(-1), t.softmax(-1), reduction="batchmean"),
    "sum by samples": lambda y, t: (y - t).square().sum() / len(y),
    "loop over samples": lambda y, t: torch.stack([F.huber_loss(*pair) for pair in zip(y, t, strict=True)]).mean(),
    "selected rows": lambda y, t: (y - t)[t > -0.5].square().mean(),
    "sum": lambda y, t: F.mse_loss(y, t, reduction="sum") * 0.03,
    "binary sum": lambda y, t: 0.03 * F.binary_cross_entropy_with_logits(y, (t > 0).float(), reduction="none").sum(),
    "mean and sum": lambda y, t: F.mse_loss(y, t) + 0.015 * y.square().sum(),
    "sum by a constant": lambda y, t: (y - t).square().sum() / 64,
    "focal": focal,
    "triplet": lambda y, t: F.triplet_margin_loss(y, t, -t),
    "sample weights": lambda y, t: ((y - t).square().mean(1) * t[:, 0].abs()).sum() / t[:, 0].abs().sum(),
    "hard examples": lambda y, t: (y - t).square().mean(1).topk(-(-len(y) // 2)).values.mean(),
    "contrastive": lambda y, t: F.cross_entropy(y @ t.T, torch.arange(len(y))),
    "root of a mean": lambda y, t: F.mse_loss(y, t).sqrt(),
    "dice": dice,
    "variance": lambda y, t: F.mse_loss(y, t) - 0.1 * y.var(0).mean(),
    "below the median": below_median,
    "hardest by index": hardest_by_index,
    "centred by a number": lambda y, t: F.mse_loss(y, t - t.mean().item()),
    "loop with a branch": loop_with_a_branch,
    "stacked terms": lambda y, t: (torch.tensor([0.3, 0.9]) * torch.stack([F.mse_loss(y, t), F.l1_loss(y, t)])).sum(),
    "compiled sum": torch.compile(lambda y, t: 0.03 * (y - t).square().sum(), backend="aot_eager", dynamic=True),
}
TOKEN_LOSSES = {
    "cross entropy": entropy,
    "smoothed": partial(entropy, label_smoothing=0.1),
    "class weights": lambda y, t: entropy(y, t, weight=torch.linspace(0.5, 2, WORDS)),
    "shifted": lambda y, t: entropy(y[:, :-1], t[:, 1:]),
    "masked mean": masked_mean,
    "masked mean by a number": partial(masked_mean, count=lambda mask: int(mask.sum())),
    "token sum": lambda y, t: 0.03 * entropy(y, t, reduction="sum"),
    "two tokens": two_tokens,
    "z-loss": lambda y, t: entropy(y, t) + 0.1 * y.logsumexp(-1).square().mean(),
}
COUPLED = ("hard examples", "contrastive", "root of a mean", "dice", "variance")
COUPLED += ("below the median", "hardest by index", "centred by a number")
UNEQUAL_TERMS = ("mean and sum", "two tokens", "z-loss")

# What else a script may do, with the settings that this needs. These scripts have no pipeline.
CUSTOM = {"custom_loop": True, "loss_in_model": False, "penalty": False}
INSIDE = {"loss": "mean squared", "loss_in_model": True}
FEATURES = {
    "late mixing": {"loss": "mean squared"},
    "tasks": INSIDE,
    "optional head": INSIDE,
    "log-variances": CUSTOM | {"loss": "mean squared"},
    "shared noise": CUSTOM | {"loss": "mean squared"},
    "time first": CUSTOM | {"loss": "cross entropy", "size": 2 * LENGTH, "norm": "layer", "noise": False},
    "own counter": {"custom_loop": True, "interruption": "stop"},
}
RESUMED = {
    "changed argument": {"custom_loop": True, "epoch_loop": True, "interruption": "stop", "accumulate": 1},
    "hidden counters": {"custom_loop": True, "interruption": "stop"},
    "early stopping": {"epoch_loop": True, "interruption": "stop", "at": 11, "epochs": 4},
}


class Slotted:
    __slots__ = ("calls",)


def hidden_counter():
    """Returns a function that counts its calls in a closure, a slot, a class attribute, an iterator and a new meter."""

    class Shared:
        calls = 0

    calls, slotted, numbers, meters = 0, Slotted(), itertools.count(), defaultdict(Shared)
    slotted.calls = 0

    def count():
        nonlocal calls
        calls, slotted.calls, Shared.calls = calls + 1, slotted.calls + 1, Shared.calls + 1
        meters["loss"].total = getattr(meters["loss"], "total", 0) + 1
        return calls + slotted.calls + Shared.calls + next(numbers) + meters["loss"].total

    return count


class Warmup:
    """A scheduler that does not derive from torch's."""

    def __init__(self, optimizer):
        self.optimizer, self.steps = optimizer, 0

    def step(self):
        self.steps += 1
        for group in self.optimizer.param_groups:
            group["lr"] = 0.01 * self.steps


SCHEDULERS = {
    "none": lambda optimizer: None,
    "lambda": lambda optimizer: lr.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    "cosine": lambda optimizer: lr.CosineAnnealingLR(optimizer, 9),
    "one cycle": lambda optimizer: lr.OneCycleLR(optimizer, 0.05, total_steps=20),
    "sequential": lambda each: lr.SequentialLR(each, [lr.LinearLR(each, 0.2), lr.MultiStepLR(each, [1, 3], 0.5)], [3]),
    "own": Warmup,
}
OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.05, momentum=0.8, weight_decay=0.01),
    # With the usual epsilon, the rounding errors of a zero gradient would become full steps.
    "AdamW": partial(torch.optim.AdamW, lr=0.02, eps=1e-2),
}
NORMS = {"none": nn.Identity, "layer": nn.LayerNorm, "batch": nn.BatchNorm1d, "frozen batch": nn.BatchNorm1d}
PLANS = {
    2: ["dp=2"] * 4
    + ["zero=1", "zero=2 microbatch=3", "zero=3", "zero=3 recompute", "microbatch=2", "microbatch=1", "pp=2", "tp=2"]
    + ["reproducible microbatch=3"],
    3: ["dp=3", "dp=3", "zero=3", "microbatch=2"],
    4: ["dp=4", "zero=3 copies=2", "dp=2 pp=2", "pp=2 schedule=dualpipe"],
}


@dataclass(frozen=True)
class Script:
    number: int
    ranks: int
    plans: tuple[str, str]
    """Before and after the interruption."""
    loss: str
    loss_in_model: bool
    penalty: bool
    norm: str
    optimizer: str
    scheduler: str
    custom_loop: bool
    accumulate: int
    scaler: bool
    clip: bool
    noise: bool
    """Whether the loop scales its inputs with numpy's random numbers."""
    data: str
    samples: int
    size: int
    epoch_loop: bool
    seeding: str
    interruption: str
    at: int
    feature: str = "none"
    epochs: int = 2

    @classmethod
    def generate(cls, number):
        choice = random.Random(number).choice
        ranks = {9: 3, 19: 4}.get(number % 20, 2)
        plan = choice(PLANS[ranks])
        reproducible = "reproducible" in plan
        later = plan if reproducible else choice([plan, plan, *(each for each in PLANS[ranks] if "repro" not in each)])
        custom = "pp" not in plan + later and choice([False, True])
        loss = choice([*VECTOR_LOSSES, *TOKEN_LOSSES])
        norm = choice(["none", "layer", "layer", "batch", "batch", "frozen batch"])
        data = choice(["list", "tensors", "stream", "collated"])
        script = cls(
            number,
            ranks,
            (plan, later),
            loss,
            loss_in_model=(inside := choice([False, True])),
            # A penalty inside the model cannot see the weights of other stages or sharded layers.
            penalty=inside and "pp" not in plan + later and choice([False, False, True]),
            # BatchNorm would see the padding, and `recompute` refuses running statistics.
            norm="layer" if "batch" in norm and (loss in TOKEN_LOSSES or "recompute" in plan + later) else norm,
            optimizer=choice([*OPTIMIZERS]),
            scheduler=choice([*SCHEDULERS]),
            custom_loop=custom,
            accumulate=choice([1, 1, 2, 3]) if custom and not reproducible else 1,
            scaler=custom and not reproducible and choice([False, False, True]),
            clip=choice([False, True]),
            noise=loss in VECTOR_LOSSES and not reproducible and choice([False, False, True]),
            data=data,
            samples=choice([36, 40, 44]),
            size=choice([12, 13, 16]),
            epoch_loop=choice([False, True]),
            seeding=choice(["none", "before start", "after start"]),
            interruption=choice(["none", "stop", "stop", "crash"]),
            at=choice([1, 2, 3, 4, 5]),
        )
        feature = choice([*FEATURES, *["none"] * 2 * len(FEATURES)])
        feature = choice([*RESUMED, *["none"] * 2 * len(RESUMED)]) if feature == "none" else feature
        settings = (FEATURES | RESUMED).get(feature, {})
        return script if "pp" in plan + later else replace(script, feature=feature, **settings)

    @property
    def seed(self):
        return 0 if self.seeding == "none" else self.number + 1

    def must_run(self):
        """Returns whether a refusal would be needless."""
        plans = " ".join(self.plans[: 1 if self.interruption == "none" else 2])
        in_pieces = "pp" in plans or "repro" in plans or ("microbatch" in plans and not self.custom_loop)
        outside = not self.loss_in_model and (self.custom_loop or "repro" in plans)
        return not (
            (
                (self.loss in COUPLED or self.feature in ("late mixing", "shared noise"))
                and set(plans.split()) != {"tp=2"}
            )
            or (self.norm == "batch" and in_pieces)
            or ((self.loss in UNEQUAL_TERMS or self.feature in ("tasks", "optional head")) and "repro" in plans)
            # Each rank would pad to its own length, and this mean includes the padding.
            or (self.loss == "z-loss" and self.data == "collated")
            # The graph cannot show whether 64 is a constant.
            or (self.loss == "sum by a constant" and outside)
            # A reproducible run cannot look into compiled code, because eager code rounds differently.
            or (self.loss == "compiled sum" and "repro" in plans and outside)
        )


class Net(nn.Module):
    def __init__(self, script):
        super().__init__()
        tokens = script.loss in TOKEN_LOSSES
        self.first = nn.Embedding(WORDS, WIDTH) if tokens else nn.Linear(WIDTH, WIDTH)
        depth = 4 if "dualpipe" in " ".join(script.plans) else 2
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), NORMS[script.norm](WIDTH), nn.Tanh()) for _ in range(depth)
        )
        self.head = nn.Linear(WIDTH, WORDS if tokens else WIDTH)
        self.criterion, self.penalty = (VECTOR_LOSSES | TOKEN_LOSSES)[script.loss], script.penalty
        self.feature, self.mixes = script.feature, False
        if script.feature in ("tasks", "optional head"):
            self.even, self.odd = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        if script.feature == "log-variances":
            self.log_variances = nn.Parameter(torch.tensor([0.1, -0.2]))
        self.train(script.norm != "frozen batch")

    def forward(self, inputs, labels=None):
        hidden = self.first(0.7 * inputs + 0.3 * inputs.flip(0) if self.mixes else inputs)
        for layer in self.layers:
            hidden = layer(hidden)
        output = self.head(hidden.cumsum(0) if self.feature == "time first" else hidden)
        if labels is None:
            return (output, self.log_variances.clamp(-3, 3)) if self.feature == "log-variances" else output
        loss = self.criterion(output, labels) if self.feature != "tasks" else 0
        if self.feature in ("tasks", "optional head"):
            rare = labels[:, 0] > 1
            for head, rows in [(self.odd, rare), (self.even, ~rare)][: 2 if self.feature == "tasks" else 1]:
                loss = loss + F.mse_loss(head(output[rows]), labels[rows]) if rows.any() else loss
        return loss + 0.05 * self.head.weight.square().sum() if self.penalty else loss


def loss_in_loop(script, model, criterion, inputs, labels, generator):
    if script.feature == "time first":
        return criterion(model(inputs.T).transpose(0, 1), labels)
    if script.feature == "log-variances":
        output, logs = model(inputs)
        return ((-logs).exp() * torch.stack([criterion(output, labels), F.l1_loss(output, labels)]) + logs).sum()
    if script.feature == "shared noise":
        labels = torch.randn(labels.shape, generator=generator)
    return criterion(model(inputs), labels)


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def pad(samples):
    inputs, labels = zip(*samples, strict=True)
    return pad_sequence(inputs, batch_first=True), pad_sequence(labels, batch_first=True, padding_value=-100)


def dataset(script):
    """Returns the data set and the loader's options."""
    generator = torch.Generator().manual_seed(script.number)
    if script.loss in TOKEN_LOSSES:
        lengths = torch.randint(2, LENGTH + 1, (script.samples,), generator=generator).tolist()
        samples = [tuple(torch.randint(WORDS, (2, length), generator=generator)) for length in lengths]
    else:
        samples = list(zip(*torch.randn(2, script.samples, WIDTH, generator=generator), strict=True))
    if script.data == "collated":
        return samples, {"collate_fn": pad}
    tensors = pad(samples)
    samples = list(zip(*tensors, strict=True))
    return {"list": samples, "tensors": TensorDataset(*tensors), "stream": Stream(samples)}[script.data], {}


class Plain:
    """The part of `Run` that the scripts use, in plain torch. `Batches` only supplies the order of the samples."""

    last = True

    def __init__(self, seed):
        self.seed, self.steps, self.data = seed, 0, None

    def shard(self, model, optimizer, loss):
        self.model, self.optimizer, self.loss = model, optimizer(model.parameters()), loss
        return model, self.optimizer

    def batches(self, samples, size, epochs, checkpoints, every, **loader):
        if self.data is None:
            self.data = Batches(samples, size, seed=self.seed, rank=0, ranks=1, **loader)
        for _ in range(epochs):
            for batch in self.data:
                yield batch
                self.steps += 1

    def clip(self, most):
        nn.utils.clip_grad_norm_(self.model.parameters(), most)

    def step(self, batch, clip):
        loss = self.loss(self.model(batch[0]), batch[1]) if self.loss else self.model(**batch)
        loss.backward()
        if clip:
            self.clip(clip)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss


class Interrupted(Exception):
    pass


def train(script, plan, losses, checkpoints=None, interruption="none", argument=1):
    """The script. Without a plan, it uses plain torch. Returns its final state, and adds to `losses` by step."""
    # This also stands for a new process in a script that sets no seed.
    torch.manual_seed(script.seed if script.seeding != "after start" else 0)
    numpy.random.seed(script.number)
    running = scale.start(plan) if plan else Plain(script.seed)
    if script.seeding == "after start":
        torch.manual_seed(script.seed)
    net = Net(script)
    criterion = None if script.loss_in_model else net.criterion
    model, optimizer = running.shard(net, OPTIMIZERS[script.optimizer], criterion)
    scheduler = SCHEDULERS[script.scheduler](optimizer)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=script.scaler)
    samples, loader = dataset(script)
    clip = 0.5 if script.clip else None
    generator, done = torch.Generator().manual_seed(1), 0
    count, calls, best, bad, averages = hidden_counter(), 0, 0, 0, []
    for epoch in range(script.epochs if script.epoch_loop else 1):
        ramp = 1 + argument * epoch / 4
        epochs, stopping, total, number = 1 if script.epoch_loop else script.epochs, False, 0.0, 0
        batches = running.batches(samples, script.size, epochs=epochs, checkpoints=checkpoints, every=2, **loader)
        for index, (inputs, labels) in enumerate(batches):
            net.mixes = script.feature == "late mixing" and running.steps >= 2
            if script.noise:
                inputs = inputs * numpy.random.uniform(0.5, 1.5)
            batch = {"inputs": inputs, "labels": labels} if script.loss_in_model else (inputs, labels)
            steps = ((running.steps if script.epoch_loop else index) + 1) % script.accumulate == 0
            if script.custom_loop:
                loss = (
                    loss_in_loop(script, model, criterion, inputs, labels, generator) if criterion else model(**batch)
                )
                loss = loss * 0.9**done if script.feature == "own counter" else loss
                loss = loss * 0.98**calls if script.feature == "hidden counters" else loss
                if script.feature == "changed argument":
                    loss = loss * (ramp if plan else 1 + (1 if running.steps < script.at else 2) * epoch / 4)
                scaler.scale(loss / script.accumulate).backward()
                if steps:
                    if clip:
                        scaler.unscale_(optimizer)
                        running.clip(clip)
                    scaler.step(optimizer)
                    scaler.update()
                    optimizer.zero_grad()
            else:
                losses[running.steps] = running.step(batch, clip=clip).item()
            if running.last:
                done, calls, total, number = done + 1, count(), total + running.steps, number + 1
            if scheduler and steps and running.last:
                scheduler.step()
            if running.steps + 1 == script.at and running.last:
                if interruption == "crash":
                    raise Interrupted
                if stopping := interruption == "stop":
                    running.stop()
        if stopping:
            raise Interrupted
        if script.feature == "early stopping":
            averages.append(total / number)
            # Like a validation score, this improves in each epoch, but not among the finished epochs of a resume.
            best, bad = (running.steps, 0) if running.steps > best else (best, bad + 1)
            if epoch == 1:
                kept = copy.deepcopy(model.state_dict())
            if bad:
                break
    if script.feature == "early stopping":
        model.load_state_dict({name: (each + kept[name]) / 2 for name, each in model.state_dict().items()})
    state = {name.removeprefix("module."): whole(value).double() for name, value in model.state_dict().items()}
    state |= {"averages": torch.tensor([sum(averages), best], dtype=torch.float64)}
    return state | {"rate": torch.tensor(optimizer.param_groups[0]["lr"]), "scale": torch.tensor(scaler.get_scale())}


def outcome(script, directory):
    """Returns "equal", "refused", "refused needlessly" or "different", and the details."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    wanted_losses, losses, plan, checkpoints = {}, {}, script.plans[0], None
    wanted = train(script, None, wanted_losses)
    try:
        if script.interruption != "none":
            checkpoints = Checkpoints(directory, shadow=False)
            with suppress(Interrupted):
                train(script, plan, losses, checkpoints, script.interruption)
            checkpoints.wait()
            plan, checkpoints = script.plans[1], directory
        found = train(script, plan, losses, checkpoints, argument=1 + (script.feature == "changed argument"))
    except (scale.PlanError, scale.canonical.NotReproducible) as error:
        return "refused needlessly" if script.must_run() else "refused", str(error)
    # A reproducible run reports the losses of microbatches.
    for step, loss in losses.items() if "repro" not in plan else ():
        found[f"loss {step}"], wanted[f"loss {step}"] = torch.tensor(loss), torch.tensor(wanted_losses[step])
    for name, value in found.items():
        if not torch.allclose(value, wanted[name], rtol=1e-4, atol=2e-5):
            return "different", f"{name} is off by {(value - wanted[name]).abs().max():.1e}"
    return "equal", ""


def outcomes(numbers, per_fork=50):
    """Yields each script with its outcome. The worst of the ranks' outcomes counts."""
    scripts = list(map(Script.generate, numbers))
    for ranks in PLANS:
        alike = [script for script in scripts if script.ranks == ranks]
        for first in range(0, len(alike), per_fork):
            some = alike[first : first + per_fork]
            with tempfile.TemporaryDirectory() as top:
                results = run(ranks, partial(_outcomes_of_rank, some, top), timeout=120, watchdog=900)
            for script, *found in zip(some, *results, strict=True):
                yield script, *max(found, key=lambda each: each[0] != "equal")


def _outcomes_of_rank(scripts, top, rank):
    found = []
    for script in scripts:
        try:
            found.append(outcome(script, f"{top}/{script.number}"))
        except Exception as error:
            raise AssertionError(f"{script} failed") from error
    return found


if __name__ == "__main__":
    counts = Counter()
    for script, verdict, details in outcomes(range(*map(int, sys.argv[1:]))):
        counts[verdict] += 1
        if verdict not in ("equal", "refused"):
            print(f"{verdict}: {details}\n    {script}", flush=True)
    print(dict(counts))
    sys.exit(bool(counts.keys() - {"equal", "refused"}))
