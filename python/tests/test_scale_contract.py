"""The contract: a run under any plan equals the run in one process, or is refused with the reason."""

import warnings
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.distributed.pipelining.schedules  # slow to import: once here instead of in every rank
from firefly import scale
from firefly.scale.backward import InBackward
from firefly.scale.ddp import DistributedDataParallel
from harness import run
from scale_compare import Case, sgd
from scale_models import whole
from torch import nn
from torch.nn import functional

REPRODUCIBLE = "reproducible microbatch=2"


def tower():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4))


def pairs(number=14):
    generator = torch.Generator().manual_seed(1)
    return list(zip(*torch.randn(2, number, 4, generator=generator), strict=True))


def padded(ignored=-100):
    """Samples (tokens, labels). The first three of each seven have no label, so one rank's part has none."""
    tokens = torch.randint(1, 8, (14, 6), generator=torch.Generator().manual_seed(1))
    lengths = [0, 0, 0, 6, 2, 5, 3, 1, 2, 6, 0, 6, 6, 4]
    return [
        (row, row.roll(1).masked_fill(torch.arange(6) >= n, ignored)) for row, n in zip(tokens, lengths, strict=True)
    ]


def tagger():
    return nn.Sequential(nn.Embedding(8, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))


def token_loss(output, labels, **options):
    return functional.cross_entropy(output.flatten(0, 1), labels.flatten(), **options)


class Shifting(nn.Module):
    """Shifts and pads its labels in a way that the batch does not reveal."""

    def __init__(self):
        super().__init__()
        self.layers = tagger()

    def forward(self, batch):
        return token_loss(self.layers(batch[0])[:, :-1], batch[1][:, 1:], ignore_index=0)


def test_the_loss_is_the_mean_over_the_labels_of_the_global_batch():
    def masked_mean(output, labels):
        return (token_loss(output, labels, reduction="none", ignore_index=0)).sum() / (labels != 0).sum()

    def normalised_sum(output, labels):
        return token_loss(output, labels, reduction="sum", ignore_index=0) / (labels != 0).sum()

    def mean_of_selection(output, labels):
        return output.square()[labels != 0].mean()

    def selected_mean(output, labels):
        return output[labels != 0].square().mean(-1).mean()

    def hidden_count(output, labels):
        return (output.square().mean(-1) * (labels != 0) * (labels.numel() / (labels != 0).sum().clamp(1))).mean()

    def body(rank):
        usual = Case(lambda: tagger().eval(), padded(), 7, token_loss, clip=0.3)
        for plan in "dp=2", "microbatch=2", "zero=3 microbatch=2", "pp=2", REPRODUCIBLE:
            usual.check(plan)
        for plan in "dp=2", "zero=2", f"{REPRODUCIBLE} zero=3":
            usual.check(plan, manual=True)
        shifting = Case(Shifting, padded(0), 7)
        for plan in "zero=1 microbatch=2", "pp=2", REPRODUCIBLE:
            shifting.check(plan)
        shifting.check("dp=2", manual=True)
        shifting.check(REPRODUCIBLE, manual=True)
        Case(tagger, padded(), 7, partial(token_loss, weight=torch.arange(1.0, 9.0))).check("microbatch=2")
        for loss in masked_mean, normalised_sum, mean_of_selection, selected_mean:
            Case(tagger, padded(0), 7, loss).check("microbatch=2")
        # The control: this loss hides its count, so it is equal only with a stated weight.
        hidden = Case(tagger, padded(0), 7, hidden_count)
        with pytest.raises(scale.PlanError, match="pass the count as `weight="):
            replace(hidden, data=padded(0)[3:], size=11).train("dp=2")
        assert hidden.error(replace(hidden, shard={"exact": False}).train("dp=2")[1]) > 0.05
        stated = replace(hidden, shard={"weight": lambda batch: (batch[1] != 0).sum()})
        stated.check("microbatch=2")
        stated.check("zero=3", manual=True)

    run(2, body)


def test_losses_that_have_no_mean_are_refused():
    def two_means(output, labels):
        return token_loss(output, labels) + functional.cross_entropy(output[:, 0], labels[:, 0].clamp(0))

    def body(rank):
        unlabelled = [(tokens, torch.full_like(labels, -100)) for tokens, labels in padded()]
        for manual in False, True:
            with pytest.raises(ValueError, match="it has no label on any rank"):
                Case(tagger, unlabelled, 7, token_loss).train("dp=2", manual)
        Case(tagger, padded()[3:], 11, two_means).check("dp=2")
        with pytest.raises(scale.PlanError, match="no single weight fits. Pass `weight=`"):
            Case(tagger, padded()[3:], 11, two_means).train(REPRODUCIBLE)
        with pytest.raises(scale.PlanError, match="no single weight fits"):
            Case(Shifting, padded(0), 7, optimizer=InBackward(sgd)).train("zero=3")

    run(2, body)


def test_batches_of_another_loader_may_differ_in_size():
    def body(rank):
        case = Case(tower, pairs(7), 7, functional.mse_loss)
        for plan in "dp=2", "zero=3 microbatch=2":
            running = scale.start(plan)
            torch.manual_seed(0)
            model, _ = running.shard(tower(), sgd, functional.mse_loss)
            running.step(torch.utils.data.default_collate(case.data[2:] if rank else case.data[:2]))
            assert case.error(model) < 1e-4

    run(2, body)


def test_autocast_keeps_every_microbatch():
    def loss(output, target):
        return functional.mse_loss(output.float(), target)

    def body(rank):
        case = Case(tower, pairs(16), 8, loss, context=partial(torch.autocast, "cpu", torch.bfloat16))
        for plan in "zero=1 microbatch=2", "zero=3 microbatch=2", "pp=2":
            case.check(plan, tolerance=0.03)

    run(2, body)


class Heads(nn.Module):
    """Each sample uses one head. No sample uses the last, and only the first batch uses the third."""

    def __init__(self):
        super().__init__()
        self.body = tower()
        self.first, self.second, self.third, self.never = (nn.Linear(4, 4) for _ in range(4))

    def heads(self):
        return self.first, self.second, self.third

    def forward(self, x, task):
        x = self.body(x)
        used = [head(x[task == n]).square().sum() for n, head in enumerate(self.heads()) if (task == n).any()]
        return sum(used) / len(x)


class ListedHeads(Heads):
    def __init__(self):
        super().__init__()
        self.listed = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

    def heads(self):
        return self.listed


def tasks(numbers):
    return [{"x": x, "task": task} for (x, _), task in zip(pairs(len(numbers)), numbers, strict=True)]


@pytest.mark.slow
def test_ranks_may_use_different_parameters():
    def body(rank):
        case = Case(Heads, tasks([2, 2, 0, 0, 1, 1, 1, 1] + [0] * 4 + [1] * 4 + [1] * 8), 8, clip=1.0)
        for plan in "dp=2", "microbatch=2", "zero=1 microbatch=2", "zero=3", REPRODUCIBLE, f"{REPRODUCIBLE} zero=2":
            case.check(plan)
        case.check("dp=2", manual=True)
        replace(case, clip=None, optimizer=InBackward(sgd)).check("zero=3")
        # The ranks disagree in the first step, and in a later one.
        for numbers in [0, 0, 1, 1], [0, 0, 0, 0, 0, 0, 1, 1]:
            listed = Case(ListedHeads, tasks(numbers), 4)
            with pytest.raises(scale.PlanError, match="rank 0 ran listed.0 where rank 1 ran listed.1"):
                listed.train("zero=3")
        replace(listed, shard={"layers": ["body.*"]}).check("zero=3")

    run(2, body)
    run(1, lambda rank: bool(Case(Heads, tasks([2, 2, 0, 0] + [1] * 4), 4, clip=1.0).check(REPRODUCIBLE)))


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.layers, self.head = nn.Linear(4, 4), tower(), nn.Linear(4, 4)

    def forward(self, x):
        return self.forward_head(self.forward_features(x))

    def forward_features(self, x):
        return self.layers(self.first(x))

    def forward_head(self, x):
        return self.head(x)

    def encode(self, x):
        return self.first(x)


@pytest.mark.slow
def test_methods_other_than_forward_train_or_are_refused():
    def halves(model, batch):
        return functional.mse_loss(model.forward_head(model.forward_features(batch[0])), batch[1])

    def mixed(model, batch):
        return functional.mse_loss(model(model.encode(batch[0])), batch[1])

    def body(rank):
        for plan in "dp=2", "zero=3", "tp=2", REPRODUCIBLE:
            Case(Encoder, pairs(), 7, manual=halves).check(plan)
        with pytest.raises(RuntimeError, match="one reduction per layer and microbatch"):
            Case(Encoder, pairs(), 7, manual=halves).train(f"{REPRODUCIBLE} zero=3")
        Case(Encoder, pairs(), 7, manual=mixed).check("dp=2")
        Case(Encoder, pairs(), 7, manual=mixed, shard={"methods": ["encode"]}).check("zero=3")
        with pytest.raises(scale.PlanError, match=r"cannot call first outside .* methods=\["):
            Case(Encoder, pairs(), 7, manual=mixed).train("zero=3")
        with pytest.raises(scale.PlanError, match=r"pp cannot run the method encode\(\)"):
            Case(Encoder, pairs(), 7, manual=mixed).train("pp=2")
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        model.module(torch.full((1,), float(rank))).backward()
        assert model.weight.grad.item() == 0.5

    run(2, body)


class SharedEnds(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.layers = nn.Linear(4, 4), tower()
        self.last = self.first

    def forward(self, x):
        return self.last(self.layers(self.first(x)))


def test_a_pipeline_may_use_one_module_at_both_ends():
    run(2, lambda rank: bool(Case(SharedEnds, pairs(), 7, functional.mse_loss, clip=0.5).check("pp=2")))


def test_a_pipeline_refuses_a_frozen_stage_on_all_ranks():
    def body(rank):
        model = tower().requires_grad_(False)
        model[-1].requires_grad_(True)
        with pytest.raises(scale.PlanError, match="a rank's stages would have only frozen parameters"):
            scale.start("pp=2").shard(model, sgd)

    run(2, body)


class Numbered(nn.Module):
    """Layers in a ModuleDict, a scalar parameter, and a parameter of another dtype."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleDict({str(n): nn.Linear(4, 4) for n in range(4)})
        self.head = nn.Linear(4, 4)
        self.head.scale, self.head.shift = nn.Parameter(torch.tensor(2.0)), nn.Parameter(torch.ones(4).double())
        self.gathered = 0

    def forward(self, x):
        for layer in self.layers.values():
            x = layer(x)
            weights = [getattr(each, "weight", None) for each in self.layers.values()]
            self.gathered = max(self.gathered, sum(type(weight) is nn.Parameter for weight in weights))
        return self.head(x) * self.head.scale + self.head.shift.float()


def test_module_dicts_scalars_mixed_dtypes_and_unaligned_weights():
    def unaligned(model):
        weight = model.layers["0"].weight
        moved = torch.frombuffer(bytearray(65), dtype=torch.float32, offset=1).view(4, 4)
        weight.data = moved.copy_(weight.detach())
        return model

    def body(rank):
        case = Case(Numbered, pairs(), 7, functional.mse_loss, clip=0.5)
        _, model = case.check("zero=3 microbatch=2", before=unaligned)
        assert model.gathered < 4
        case.check("zero=1", manual=True)
        case.check("pp=2")

    run(2, body)


def test_an_evaluation_before_the_step_leaves_no_stale_weights():
    def body(rank):
        case, running = Case(tower, pairs(), 7, functional.mse_loss), scale.start("zero=1")
        model, optimizer = running.shard(tower(), sgd)
        for inputs, target in running.batches(case.data, 7, shuffle=False):
            functional.mse_loss(model(inputs), target).backward()
            with torch.no_grad():
                model(inputs)
            optimizer.step()
            optimizer.zero_grad()
        assert case.error(model) < 1e-4

    run(2, body)


def test_a_loop_over_epochs_equals_the_epochs_argument(tmp_path):
    def train(calls, epochs, directory=None, stop=None):
        running = scale.start()
        model, optimizer = running.shard(tower(), sgd, functional.mse_loss)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
        for _ in range(calls):
            for batch in running.batches(pairs(12), 4, epochs=epochs, checkpoints=directory, also={"lr": schedule}):
                running.step(batch)
                if epochs > 1 and running.steps % 3 == 2:
                    schedule.step()
                if running.steps + 1 == stop:
                    running.stop()
            if running.steps == stop:
                break
            if epochs == 1:
                schedule.step()
            assert len(list(running.batches(pairs(8), 4, shuffle=False))) == 2
        return running.steps, [whole(param) for param in model.parameters()]

    def body(rank):
        warnings.filterwarnings("ignore", "Detected call of `lr_scheduler")
        wanted = train(1, 3)
        assert wanted[0] == 9
        torch.testing.assert_close(train(3, 1), wanted)
        for stop in 3, 4, 8:
            assert train(3, 1, tmp_path / str(stop), stop)[0] == stop
            torch.testing.assert_close(train(3, 1, tmp_path / str(stop)), wanted)

    run(1, body)


def test_break_reports_unsaved_steps_and_a_later_loop_continues(tmp_path):
    def body(rank):
        running = scale.start()
        running.shard(tower(), sgd, functional.mse_loss)
        batches = partial(running.batches, pairs(20), 2, checkpoints=tmp_path, every=5)
        next(batches())

        def leave_early():
            for batch in batches():
                running.step(batch)
                if running.steps == 8:
                    break

        with pytest.warns(UserWarning, match=r"left after step 9, but the last checkpoint is of step 5; call run.stop"):
            leave_early()
        assert len([running.step(batch) for batch in batches()]) == 1 and running.steps == 10

    run(1, body)
