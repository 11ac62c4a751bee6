"""The comparison of a run under a plan with plain torch in one process."""

import copy
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field

import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
from firefly import scale
from firefly.data import Batches
from scale_models import whole


def sgd(params):
    """Momentum and weight decay tell a zero gradient from a missing one."""
    return torch.optim.SGD(params, lr=0.1, momentum=0.9, weight_decay=0.01)


def own_loss(model, batch):
    output = model(**batch) if isinstance(batch, dict) else model(batch)
    return getattr(output, "loss", output)


@dataclass
class Case:
    """A model with its data. `manual(model, batch)` returns the loss for a loop without `run.step`."""

    make: Callable
    data: list
    size: int
    loss: Callable | None = None
    manual: Callable | None = None
    context: Callable = nullcontext
    shard: dict = field(default_factory=dict)
    loader: dict = field(default_factory=dict)
    optimizer: Callable = sgd
    clip: float | None = None

    def __post_init__(self):
        self._reference = None

    def reference(self):
        """Returns the untrained model, the trained weights and the losses of one process."""
        if self._reference is None:
            torch.manual_seed(0)
            model = self.make()
            start = copy.deepcopy(model)
            optimizer, losses = sgd([param for param in model.parameters() if param.requires_grad]), []
            for batch in Batches(self.data, self.size, rank=0, ranks=1, shuffle=False, **self.loader):
                with self.context():
                    value = self.forward(model, batch)
                value.backward()
                if self.clip:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), self.clip)
                optimizer.step()
                optimizer.zero_grad()
                losses.append(value.item())
            self._reference = start, dict(model.named_parameters(remove_duplicate=False)), losses
        return self._reference

    def forward(self, model, batch):
        if self.manual:
            return self.manual(model, batch)
        return self.loss(model(batch[0]), batch[1]) if self.loss else own_loss(model, batch)

    def train(self, plan, manual=False, before=lambda model: model, after=lambda model: model):
        """Returns the run, the model trained under `plan`, and the losses of `run.step`."""
        start = copy.deepcopy(self.reference()[0])
        running, losses = scale.start(plan), []
        model, optimizer = running.shard(before(start), self.optimizer, self.loss, **self.shard)
        called = after(model)
        for batch in running.batches(self.data, self.size, shuffle=False, **self.loader):
            if manual or self.manual:
                with self.context():
                    value = self.forward(called, batch)
                value.backward()
                if self.clip:
                    running.clip(self.clip)
                optimizer.step()
                optimizer.zero_grad()
            else:
                with self.context():
                    losses.append(running.step(batch, clip=self.clip).item())
        return running, model, losses

    def error(self, model):
        """Returns the distance to the weights of one process, relative to the distance that those moved."""
        start, wanted, _ = self.reference()
        first = dict(start.named_parameters(remove_duplicate=False))
        distance = moved = 0.0
        for name, param in model.named_parameters():
            name = name.removeprefix("module.").removeprefix("_orig_mod.")
            distance += (whole(param).double() - wanted[name].double()).square().sum().item()
            moved += (first[name].double() - wanted[name].double()).square().sum().item()
        return (distance / moved) ** 0.5

    def check(self, plan, tolerance=1e-4, **options):
        """Asserts that `plan` gives the weights and losses of one process. Returns the run and its model."""
        running, model, losses = self.train(plan, **options)
        error = self.error(model)
        assert error < tolerance, f"{plan} {options}: the weights are off by {error:.1e}"
        if losses and "reproducible" not in plan:
            torch.testing.assert_close(
                losses, self.reference()[2], rtol=tolerance, atol=0, msg=lambda m: f"{plan}: {m}"
            )
        return running, model
