"""Comparison of every plan with one process: losses, each parameter's gradient, and memory per rank.

    python python/tests/test_scale.py [PLAN ...]

prints the errors and the memory of all plans, or of the given ones.
"""

import sys
from functools import partial

import pytest
import torch
import torch._dynamo  # DDP imports it at its first use, which is slow: once here instead of in every rank
import torch.distributed as dist
from firefly import scale
from firefly.scale.pipeline import SCHEDULES
from harness import run
from scale_models import CLIP, Transformer, adamw, gradients, loss, single_process, texts
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional

# Batches of 7, 6 and 5 samples: neither ranks nor microbatches divide them.
UNEVEN = (texts(18), 7, 1)
# DTensor's sharding propagation is slow for each new shape, so use two batches of 7.
SAME_SHAPE = (texts(14), 7, 1)
TWO = ["dp=2", "microbatch=2", "zero=1 microbatch=1", "zero=2 microbatch=2", "zero=3"]
FOUR = ["pp=2", "zero=3 copies=2", "zero=2 copies=2 microbatch=1"]

LOSSES = [functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss]

# Relative bounds for the loss and for a gradient. bf16 has 8 bits; AdamW's first steps ignore a gradient's scale.
TOLERANCE = {torch.float32: (1e-5, 5e-6), torch.bfloat16: (2e-2, 5e-2)}
# With experts: a token whose last bit differs may go to another one.
TOLERANCE_OF_EXPERTS = TOLERANCE | {torch.bfloat16: (5e-2, 5e-2)}


def train(plan, data, size, epochs=1, dtype=torch.float32, manual=False, **options):
    """Returns the losses and first gradients under a plan, and this rank's bytes by kind."""
    held = {}
    torch.manual_seed(0)
    running = scale.start(plan)
    model, optimizer = running.shard(Transformer(**options).to(dtype), adamw, loss)

    def record(*_):
        held.setdefault("first", gradients(model))
        held["bytes"] = {
            "weights": local(model.parameters()),
            "gradients": local(param.grad for param in model.parameters()),
            "optimizer": local(
                value for state in optimizer.state.values() for value in state.values() if value.numel() > 1
            ),
        }

    optimizer.register_step_pre_hook(record)
    losses = []
    for batch in running.batches(data, size, epochs=epochs):
        if manual:
            value = loss(model(batch[0]), batch[1])
            value.backward()
            running.clip(CLIP)
            optimizer.step()
            optimizer.zero_grad()
            # The mean over ranks, as `run.step` returns it.
            value = value.detach() * running.weight / running.plan.dp
            dist.all_reduce(value, group=running.mesh["dp"].get_group())
        else:
            value = running.step(batch, clip=CLIP)
        losses.append(value.item())
    return losses, held["first"], held["bytes"]


def local(tensors):
    storages = [(each.to_local() if isinstance(each, DTensor) else each).untyped_storage() for each in tensors]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def compare(plans, batches, dtype=torch.float32, **options):
    """Compares each plan with one process. Returns the bytes by plan."""
    of_loss, of_gradient = (TOLERANCE_OF_EXPERTS if "experts" in options else TOLERANCE)[dtype]
    held = {}
    for plan, (losses, gradients_, held[plan]) in differences(plans, batches, dtype, **options):
        assert max(losses) < of_loss, plan
        name, off = max(gradients_.items(), key=lambda each: each[1])
        assert off < of_gradient, f"{plan}: the gradient of {name} is off by {off}"
    return held


def differences(plans, batches, dtype, **options):
    """Yields, by plan: each step's loss error, each first gradient's relative error, and this rank's bytes."""
    torch.manual_seed(0)
    model = Transformer(**options).to(dtype)
    losses, first = single_process(model, *batches)
    assert losses[-1] < losses[0]
    for at, plan in enumerate(plans):
        manual = at % 2 == 1 and "batch" not in plan and "pp" not in plan
        mine, gradient, held = train(plan, *batches, dtype, manual, **options)
        # A rank has some of the layers in a pipeline, and some of the experts.
        some = "pp" in plan or "ep" in plan
        assert gradient.keys() == first.keys() or some and gradient.keys() < first.keys() | {"head.weight"}
        off = {}
        for name, grad in gradient.items():
            want = first["words.weight" if name == "head.weight" else name]
            off[name] = ((grad - want).abs().max() / want.abs().max()).item()
        yield plan, ([abs(a / b - 1) for a, b in zip(mine, losses, strict=True)], off, held)


def test_two_ranks_train_as_one_under_every_plan():
    def body(rank):
        return compare(TWO, UNEVEN) | compare(["tp=2"], SAME_SHAPE)

    for held in run(2, body):
        all_of_it = held["dp=2"]
        size = all_of_it["weights"]
        assert all_of_it == {"weights": size, "gradients": size, "optimizer": 2 * size}
        half = {kind: number // 2 for kind, number in all_of_it.items()}
        for plan in TWO[2:]:
            assert held[plan] == half, plan
        # Norms and the biases behind the second matrix of a pair are on every rank.
        for kind, number in held["tp=2"].items():
            assert half[kind] < number < 1.05 * half[kind]


@pytest.mark.slow
def test_four_ranks_train_as_one_under_combined_plans():
    def body(rank):
        return compare(FOUR, UNEVEN) | compare(["dp=2 tp=2", "dp=2 tp=2 zero=3"], SAME_SHAPE, blocks=(True,))

    for held in run(4, body):
        assert held["zero=3 copies=2"] == held["zero=2 copies=2 microbatch=1"]
        half = held["dp=2 tp=2"]["weights"]
        assert held["dp=2 tp=2 zero=3"]["weights"] == half / 2


def test_bf16_trains_as_one_process_within_its_tolerance():
    run(2, lambda rank: compare(["dp=2", "zero=3"], UNEVEN, torch.bfloat16))
    run(2, lambda rank: compare(["ep=2"], UNEVEN, torch.bfloat16, experts=4))


@pytest.mark.slow
def test_clipping_covers_experts_on_another_mesh():
    run(4, lambda rank: compare(["ep=2 zero=3"], UNEVEN, experts=4))


class WithLosses(nn.Module):
    """torch would divide the gradient of these losses by the size of a piece."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))

    def forward(self, batch):
        return sum(each(self.layers(batch), batch[:, :2]) for each in LOSSES)


class TorchLayers(nn.Module):
    """Layers that need the full sequence."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 8)
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True) for _ in range(2))
        self.local = nn.Conv1d(8, 4, 3, padding=1)

    def forward(self, batch):
        hidden = self.first(batch.view(2, -1, 4))
        for layer in self.layers:
            hidden = layer(hidden)
        return self.local(hidden.transpose(1, 2)).square().mean()


class Masked(nn.Module):
    """A BERT-like head with tied embeddings behind a norm. It uses seven samples."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(4, 8)
        self.transform, self.norm, self.project = nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 4, bias=False)
        self.project.weight = self.words.weight

    def forward(self, batch):
        hidden = self.norm(functional.gelu(self.transform(self.words(batch[:7].argsort()))))
        return self.project(hidden).square().mean()


def test_tensor_parallel_gradients_of_operations_that_need_full_tensors():
    def body(rank):
        for kind in (WithLosses, TorchLayers, Masked):
            torch.manual_seed(0)
            model, batch = kind(), torch.randn(8, 4)
            model(batch).backward()
            want = gradients(model)
            running = scale.start("tp=2")
            model, _ = running.shard(model, adamw)
            model.zero_grad()
            model(batch).backward()
            for name, gradient in gradients(model).items():
                torch.testing.assert_close(gradient, want[name], msg=lambda text, name=name: f"{name}: {text}")

    run(2, body)


# Number of ranks, model options and plans.
TABLE = [
    (2, {}, ["dp=2", "zero=1", "zero=2", "zero=3", "tp=2"]),
    (2, {}, [f"pp=2 schedule={schedule}" for schedule in SCHEDULES]),
    (4, {}, ["zero=3 copies=2", "dp=2 tp=2", "zero=3 tp=2", "dp=2 pp=2", "zero=3 pp=2", "tp=2 pp=2"]),
    (2, {"experts": 4}, ["dp=2", "ep=2"]),
    (4, {"experts": 4}, ["ep=4", "ep=2 zero=3", "ep=2 tp=2"]),
]


def table(wanted):
    """Prints each plan's error after 18 steps. Returns whether all are within the documented bounds."""
    print("largest difference to one process; bytes that a rank holds, in parts of what one process does")
    print(f"{'':36} loss   gradients  weights  gradients  optimizer")
    # Four layers, so that two ranks can interleave them.
    data, within = (texts(42), 7, 3), True
    for ranks, kind, plans in TABLE:
        plans = [plan for plan in plans if plan in wanted or not wanted]
        for dtype in (torch.float32, torch.bfloat16) if plans else ():
            options = {"blocks": (True, False) * 2, **kind}
            (((_, (_, _, whole)),),) = run(1, partial(_differences, [""], data, dtype, options), watchdog=3600)
            everyone = run(ranks, partial(_differences, plans, data, dtype, options), watchdog=3600)
            for same in zip(*everyone, strict=True):
                loss_off = max(max(losses) for _, (losses, _, _) in same)
                gradient_off = max(max(gradients_.values()) for _, (_, gradients_, _) in same)
                parts = [max(held[what] for _, (_, _, held) in same) / whole[what] for what in whole]
                of_loss, of_gradient = (TOLERANCE_OF_EXPERTS if kind else TOLERANCE)[dtype]
                within = within and loss_off < of_loss and gradient_off < of_gradient
                name = f"{same[0][0]}{', with experts' if kind else ''}"
                print(
                    f"{str(dtype)[6:]:9}{name:28}{loss_off:.0e}  {gradient_off:.0e}   "
                    + "".join(f"{part:>{width}.2f}" for part, width in zip(parts, (9, 11, 11), strict=True)),
                    flush=True,
                )
    return within


def _differences(plans, data, dtype, options, rank):
    return list(differences(plans, data, dtype, **options))


if __name__ == "__main__":
    raise SystemExit(not table(sys.argv[1:]))
