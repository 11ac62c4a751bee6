"""Scripts that pass no option: the run equals one process and resumes exactly, or is refused with the cause."""

import copy
import warnings
from dataclasses import replace

import pytest
import torch
from firefly import scale
from firefly.scale.canonical import NotReproducible
from harness import run
from scale_compare import Case, sgd
from scale_models import whole
from torch import nn
from torch.nn import functional
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel


def tower(middle=None):
    return nn.Sequential(nn.Linear(4, 4), middle or nn.Identity(), nn.Tanh(), nn.Linear(4, 4))


def pairs(number=14):
    return list(zip(*torch.randn(2, number, 4, generator=torch.Generator().manual_seed(1)), strict=True))


def summed(output, target):
    return 0.1 * functional.mse_loss(output, target, reduction="sum")


def contrastive(output, target):
    return functional.cross_entropy(output @ target.T, torch.arange(len(output)))


class Centre(nn.Module):
    def forward(self, inputs):
        return inputs - inputs.mean(0)


class RunningMean(nn.Module):
    def __init__(self, persistent=True):
        super().__init__()
        self.register_buffer("mean", torch.zeros(4), persistent=persistent)

    def forward(self, inputs):
        self.mean.lerp_(inputs.detach().mean(0), 0.5)
        return inputs


class Uncertain(nn.Module):
    """Learns the factors of two terms with unrelated counts."""

    def __init__(self):
        super().__init__()
        self.layers, self.factors = tower(), nn.Parameter(torch.zeros(2))

    def forward(self, batch):
        errors = (self.layers(batch[0]) - batch[1]).square()
        first, second = self.factors[0], self.factors[1]
        return errors.mean() * (-first).exp() + first + (-second).exp() * errors[batch[1] > 0].mean() + second


def test_learned_factors_take_the_weights_of_their_terms():
    def body(rank):
        case = Case(Uncertain, pairs(), 7)
        case.check("dp=2", manual=True)
        case.check("microbatch=2")

    run(2, body)


def test_a_divisor_that_only_looks_like_the_number_of_samples_is_refused_once_that_changes():
    def body(rank):
        case = Case(tower, pairs(), 8, lambda *given: summed(*given) / 4)
        with pytest.raises(scale.PlanError, match='Pass `reduction="mean"` or `reduction="sum"`'):
            case.train("dp=2", manual=True)
        replace(case, shard={"reduction": "sum"}).check("dp=2", manual=True)
        case.check("dp=2")

    run(2, body)


def errors(output, target):
    return (output - target).square()


def each_sample(output, target):
    return [functional.mse_loss(*pair) for pair in zip(output, target, strict=True)]


def masked(loss):
    """Passes the masked errors and the mask to `loss`."""
    return lambda output, target: loss(errors(output, target) * (target > 0).float(), (target > 0).float())


@pytest.mark.slow
def test_sums_and_masked_means_in_other_forms_equal_one_process():
    losses = {
        "Python sum": lambda y, t: 0.07 * sum(each_sample(y, t)),
        "stacked sum": lambda y, t: 0.07 * torch.stack(each_sample(y, t)).sum(),
        "rewards": lambda y, t: 0.07 * torch.stack([-p * r for p, r in zip(y[:, 0], t[:, 0], strict=True)]).sum(),
        "einsum": lambda y, t: 0.03 * torch.einsum("ij,ij->", y - t, y - t),
        "Python mean": lambda y, t: sum(each_sample(y, t)) / len(y),
        "Python shares": lambda y, t: sum((a - b).square().sum() / len(y) for a, b in zip(y, t, strict=True)),
        "two terms for each": lambda y, t: sum(each_sample(y, t) + each_sample(y, -t)) / len(y),
        "slices": lambda y, t: sum(errors(y[i : i + 1], t[i : i + 1]).mean() for i in range(len(y))) / len(y),
        "stacked terms": lambda y, t: torch.tensor([0.3, 0.9]) @ torch.stack([errors(y, t).mean(), y.abs().mean()]),
        "mean of means": masked(lambda loss, mask: loss.mean() / mask.mean()),
        "mean by a number": masked(lambda loss, mask: loss.mean() / mask.mean().item()),
        "mean of rows": masked(lambda loss, mask: (loss.sum(1) / mask.sum(1).clamp(min=1)).mean()),
        "weighted columns": lambda y, t: (errors(y, t).mean(0) * torch.linspace(0.1, 0.3, 4)).sum(),
        "a factor that equals one rank's samples": lambda y, t: functional.mse_loss(y, t) * 6 * 0.1,
    }

    def body(rank):
        for name, loss in losses.items():
            case = Case(tower, pairs(22), 11, loss)
            assert case.error(case.train("dp=2", manual=True)[1]) < 1e-4, name
        for name in "Python sum", "mean of means":
            Case(tower, pairs(22), 11, losses[name]).check("microbatch=3")

    run(2, body)


def test_the_advice_for_an_unclear_loss_gives_the_result_of_one_process():
    count, total = {"weight": lambda batch: (batch[1] > 0).sum()}, {"reduction": "sum"}
    normalised = masked(lambda loss, mask: (loss * (mask / mask.sum())).sum())
    cases = [
        (lambda y, t: functional.mse_loss(y, t) * len(y) * 0.07 + y.abs().mean(), total),
        (normalised, count),
    ]

    def by_column(loss, mask):
        return sum(loss[:, i].sum() / mask[:, i].sum().clamp(min=1) for i in range(4)) / 4

    def body(rank):
        for loss, option in cases:
            case = Case(tower, pairs(20), 10, loss)
            with pytest.raises(scale.PlanError, match=f"`{next(iter(option))}="):
                case.train("dp=2", manual=True)
            replace(case, shard=option).check("dp=2", manual=True)
        with pytest.raises(scale.PlanError, match="pass that sum to run.shard"):
            Case(tower, pairs(20), 10, normalised, shard={"reduction": "mean"}).train("dp=2", manual=True)
        columns = Case(tower, pairs(20), 10, masked(lambda loss, mask: (loss.sum(0) / mask.sum(0).clamp(min=1)).mean()))
        for manual in False, True:
            with pytest.raises(scale.PlanError, match="write one term for each column"):
                columns.train("dp=2", manual)
        replace(columns, loss=masked(by_column)).check("dp=2", manual=True)

    run(2, body)


class OwnLoss(nn.Module):
    def __init__(self, factor=1):
        super().__init__()
        self.layers, self.factor = tower(), factor

    def forward(self, batch):
        loss = functional.mse_loss(self.layers(batch[0]), batch[1])
        return loss if self.factor == 1 else loss * self.factor


def test_a_mean_that_is_multiplied_by_its_samples_is_refused():
    def scaled(factor):
        return lambda model, batch: factor(batch[0]) * functional.mse_loss(model(batch[0]), batch[1])

    cases = {
        "one sample": Case(tower, pairs(4), 2, manual=scaled(len)),
        "own loss": Case(OwnLoss, pairs(8), 4, manual=lambda model, batch: model(batch) * len(batch[0])),
        "own loss, later": Case(OwnLoss, pairs(14), 8, manual=lambda model, batch: model(batch) * (len(batch[0]) / 8)),
        "ranks differ": Case(tower, pairs(14), 7, manual=scaled(lambda inputs: 0.1 * len(inputs))),
        "last batch": Case(tower, pairs(14), 8, manual=scaled(lambda inputs: 0.1 * len(inputs))),
    }

    def body(rank):
        for case in cases.values():
            with pytest.raises(scale.PlanError, match="whether the loss .* is a mean or a sum"):
                case.train("dp=2")
        for case in cases.values():
            replace(case, shard={"reduction": "sum"}).check("dp=2")
        Case(lambda: OwnLoss(2), pairs(8), 4).check("dp=2", manual=True)
        Case(tower, pairs(14), 8, manual=scaled(lambda inputs: 0.4)).check("dp=2")
        # The last batch has half as many samples.
        halved = Case(
            tower, pairs(24), 16, lambda y, t: (functional.mse_loss(y, t) / 2 + functional.mse_loss(y, -t)) / 4
        )
        halved.check("dp=2", manual=True)

    run(2, body)


def test_loops_over_chunks_and_divided_gradients_equal_one_process_or_are_refused():
    def train(body, plan="dp=2", **options):
        torch.manual_seed(0)
        model, loader = tower(), torch.utils.data.DataLoader(pairs(32), 16)
        if plan:
            running = scale.start(plan)
            model, optimizer = running.shard(model, sgd, **options)
            loader = running.batches(pairs(32), 16, shuffle=False)
        else:
            optimizer = sgd(model.parameters())
        for batch in loader:
            body(model, optimizer, *batch)
            optimizer.step()
            optimizer.zero_grad()
        return [whole(param) for param in model.parameters()]

    def chunks(divide, step=False):
        def body(model, optimizer, inputs, target):
            for some, wanted in zip(divide(inputs), divide(target), strict=True):
                (functional.mse_loss(model(some), wanted) / 4).backward()
                if step:
                    optimizer.step()

        return body

    def divided(model, optimizer, inputs, target):
        functional.mse_loss(model(inputs), target, reduction="sum").backward()
        for param in model.parameters():
            param.grad /= len(inputs)

    def body(rank):
        by_size, by_number = chunks(lambda each: each.split(4)), chunks(lambda each: each.chunk(4))
        torch.testing.assert_close(train(by_number), train(by_number, None))
        with pytest.raises(scale.PlanError, match='adds up 2 chunks.*`reduction="sum"` to run.shard if .* fixed size'):
            train(by_size)
        torch.testing.assert_close(train(by_size, reduction="sum"), train(by_size, None))
        with pytest.raises(scale.PlanError, match="an optimizer step for each chunk"):
            train(chunks(lambda each: each.split(4), step=True))
        for plan in "dp=2", "zero=3":
            with pytest.raises(scale.PlanError, match="divides the gradients of a sum"):
                train(divided, plan)

    run(2, body)


def test_terms_over_selected_samples_equal_one_process():
    def shares(output, target):
        first = target[:, 0] > 0
        share = first.float().mean()
        losses = functional.mse_loss(output[first], target[first]), functional.l1_loss(output[~first], target[~first])
        return share * losses[0] + (1 - share) * losses[1]

    def rare(output, target):
        loss, chosen = functional.mse_loss(output, target), target[:, 0] > 1.5
        return loss + functional.l1_loss(output[chosen], target[chosen]) if chosen.any() else loss

    def body(rank):
        # The ranks have equal shares in the first batch. Later, only one has the rare label.
        data = pairs(24)
        for (_, target), label in zip(data, [1, -1] * 4 + [1, 2, 1, -1, -1, -1, 1, -1] * 2, strict=True):
            target[0] = label
        for loss in shares, rare:
            Case(tower, data, 8, loss).check("dp=2", manual=True)
            Case(tower, data, 8, loss).check("dp=2")

    run(2, body)


class Tasks(nn.Module):
    """Computes a mean for each task that is present."""

    def __init__(self, shared=False, divide=lambda loss, tasks: loss):
        super().__init__()
        self.layers, self.divide = tower(), divide
        self.heads = nn.ModuleList([nn.Linear(4, 4)] * 3 if shared else (nn.Linear(4, 4) for _ in range(3)))

    def forward(self, batch):
        hidden, target, tasks = self.layers(batch[0]), *batch[1:]
        rows = {task: tasks == task for task in tasks.unique().tolist()}
        loss = sum(functional.mse_loss(self.heads[task](hidden[each]), target[each]) for task, each in rows.items())
        return self.divide(loss, len(rows))


def test_parts_with_different_tasks_equal_one_process_or_are_refused():
    # In the second batch, both ranks have two tasks, and every microbatch has one.
    tasks = [0, 1, 2] * 4 + [0] * 4 + [1] * 4 + [2] * 4
    data = [(*pair, task) for pair, task in zip(pairs(24), tasks, strict=True)]

    def body(rank):
        for plan, manual in ("dp=2", True), ("microbatch=2", False):
            Case(Tasks, data, 12).check(plan, manual=manual)
            with pytest.raises(scale.PlanError, match="a term that only some parts of the batch have"):
                Case(lambda: Tasks(shared=True), data, 12).train(plan, manual)
        # The two samples of a rank have two tasks, which looks like a sum over the samples.
        with pytest.raises(scale.PlanError, match="is a mean or a sum"):
            Case(Tasks, data, 4).train("dp=2")
        Case(Tasks, data, 4, shard={"reduction": "mean"}).check("dp=2")
        with pytest.raises(scale.PlanError, match="neither a mean nor a sum"):
            Case(lambda: Tasks(divide=lambda loss, tasks: loss / tasks), data, 12).train("microbatch=2")

    run(2, body)


def test_log_variances_from_the_model_take_the_weights_of_their_terms():
    class Model(Uncertain):
        def forward(self, inputs):
            return self.layers(inputs), self.factors.clamp(-3, 3)

    def loss(outputs, target):
        output, logs = outputs
        return ((-logs).exp() * torch.stack([errors(output, target).mean(), output.abs().mean()]) + logs).sum()

    def body(rank):
        for plan in "dp=2", "reproducible microbatch=2":
            Case(Model, pairs(), 7, loss).check(plan, manual=True)

    run(2, body)


def test_a_model_with_time_first_may_have_as_many_steps_as_samples():
    class Model(nn.Linear):
        def __init__(self, dim):
            super().__init__(4, 4)
            self.dim = dim

        def forward(self, inputs):
            return super().forward(inputs).cumsum(self.dim)

    def case(dim, length):
        data = list(zip(*torch.randn(2, 8, length, 4, generator=torch.Generator().manual_seed(1)), strict=True))
        return Case(
            lambda: Model(dim), data, 8, manual=lambda model, batch: errors(model(batch[0].transpose(0, 1)), 1).mean()
        )

    def body(rank):
        case(0, 4).check("dp=2")
        with pytest.raises(scale.PlanError, match="depends on the other samples"):
            case(1, 3).train("dp=2")

    run(2, body)


def test_padding_that_differs_only_in_a_later_batch_is_refused():
    def padded(model, batch):
        length = 3 + int(batch[2][0] == 12)
        return errors(model(batch[0]), batch[1])[:, :length].mean()

    def body(rank):
        data = [(*pair, at) for at, pair in enumerate(pairs(18))]
        with pytest.raises(scale.PlanError, match="the ranks pad differently"):
            Case(tower, data, 6, manual=padded).train("dp=2")

    run(2, body)


def test_a_custom_function_must_state_its_reduction():
    class Squares(torch.autograd.Function):
        @staticmethod
        def forward(ctx, output, target):
            ctx.error = output - target
            return 0.05 * ctx.error.square().sum()

        @staticmethod
        def backward(ctx, gradient):
            return 0.1 * gradient * ctx.error, None

    def body(rank):
        case = Case(tower, pairs(), 7, Squares.apply)
        with pytest.raises(scale.PlanError, match='a compiled or custom function.*`reduction="sum"`'):
            case.train("dp=2", manual=True)
        replace(case, shard={"reduction": "sum"}).check("dp=2", manual=True)

    run(2, body)


def test_a_compiled_loss_equals_one_process_unless_it_hides_a_count():
    def body(rank):
        for loss in functional.mse_loss, summed:
            Case(tower, pairs(), 7, torch.compile(loss, backend="aot_eager")).check("dp=2", manual=True)
        hidden = Case(
            tower, pairs(), 7, torch.compile(masked(lambda loss, mask: loss.sum() / mask.sum()), backend="aot_eager")
        )
        with pytest.raises(scale.PlanError, match="a compiled or custom function.*`weight="):
            hidden.train("dp=2", manual=True)
        replace(hidden, shard={"weight": lambda batch: (batch[1] > 0).sum()}).check("dp=2", manual=True)

    run(2, body)


def test_a_batch_with_time_first_is_not_split_along_time():
    def body(rank):
        running = scale.start("microbatch=4")
        running.shard(tower(), sgd, functional.mse_loss)
        with pytest.raises(scale.PlanError, match="Put the samples along the first dimension"):
            for batch in running.batches(list(torch.randn(8, 3, 4)), 8):
                running.step((batch.transpose(0, 1),) * 2)

    run(1, body)


def test_a_sum_over_the_same_batch_on_all_ranks_is_refused():
    def train(loss, manual, first=0):
        running = scale.start("dp=2")
        model, _ = running.shard(tower(), sgd, loss)
        batch = next(iter(torch.utils.data.DataLoader(pairs()[first:], 7)))
        return loss(model(batch[0]), batch[1]).backward() if manual else running.step(batch)

    def body(rank):
        for manual in False, True:
            with pytest.raises(scale.PlanError, match="each sample would count 2 times.*run.batches"):
                train(summed, manual)
            train(summed, manual, first=7 * rank)
            train(functional.mse_loss, manual)

    run(2, body)


def test_clipping_by_hand_uses_the_norms_of_whole_gradients():
    def optimizer(params):
        def clip(*_):
            norm = sum(param.grad.norm().item() ** 2 for param in params) ** 0.5
            for param in params:
                param.grad.mul_(min(1, 0.1 / norm))

        made = sgd(params)
        made.register_step_pre_hook(clip)
        return made

    def body(rank):
        case = Case(tower, pairs(), 7, functional.mse_loss, optimizer=optimizer, clip=0.1)
        case.reference()
        case.clip = None
        for plan in "zero=1", "zero=3", "tp=2":
            case.check(plan, manual=True)

    run(2, body)


def test_a_norm_that_only_one_rank_reads_is_refused():
    def body(rank):
        model, _ = scale.start("zero=3").shard(tower(), sgd)
        if rank == 0:
            with pytest.raises(scale.PlanError, match=r"Call `item\(\)` on all ranks"):
                model[0].weight.detach().norm().item()
        else:
            # It has the size of the norm's own collective.
            with pytest.raises(torch.distributed.DistError):
                torch.distributed.all_reduce(torch.ones(()))

    run(2, body)


def test_sums_and_batch_norm_equal_one_process():
    def body(rank):
        sums = Case(tower, pairs(), 7, summed)
        sums.check("dp=2", manual=True)
        sums.check("zero=3 microbatch=2")
        normalised = Case(lambda: tower(nn.BatchNorm1d(4)), pairs(), 7, functional.mse_loss)
        plain = copy.deepcopy(normalised.reference()[0])
        optimizer = sgd(plain.parameters())
        for inputs, target in torch.utils.data.DataLoader(pairs(), 7):
            functional.mse_loss(plain(inputs), target).backward()
            optimizer.step()
            optimizer.zero_grad()
        for plan, manual in ("dp=2", True), ("zero=3", False):
            _, model = normalised.check(plan, manual=manual)
            torch.testing.assert_close(list(model.buffers()), list(plain.buffers()))
        with pytest.raises(scale.PlanError, match="1 is a BatchNorm layer in training mode.*`exact=False`"):
            normalised.train("microbatch=2")
        # The options give the result of DDP, which averages the ranks' sums.
        halved = replace(sums, data=pairs(16), size=8, loss=lambda *given: summed(*given) / 2)
        for option in {"reduction": "mean"}, {"exact": False}:
            assert halved.error(replace(halved, loss=summed, shard=option).train("dp=2", manual=True)[1]) < 1e-4

    run(2, body)


def test_coupled_samples_are_refused():
    def body(rank):
        cases = {
            "contrastive|Contrastive": Case(tower, pairs(), 7, contrastive),
            "neither a mean nor a sum.*root mean": Case(
                tower, pairs(), 7, lambda *given: functional.mse_loss(*given).sqrt()
            ),
            "Mean of Topk": Case(tower, pairs(), 7, lambda y, t: (y - t).square().mean(1).topk(len(y) // 2)[0].mean()),
            "Std of": Case(tower, pairs(), 7, lambda y, t: functional.mse_loss(y, t) + y.std()),
            "depends on the other samples|statistics": Case(lambda: tower(Centre()), pairs(), 7, functional.mse_loss),
            "buffer 1.mean .*persistent=False": Case(lambda: tower(RunningMean()), pairs(), 7, functional.mse_loss),
        }
        for cause, case in cases.items():
            for manual in False, True:
                with pytest.raises(scale.PlanError, match=f"({cause}).*pass `exact=False` to run.shard"):
                    case.train("dp=2", manual)
            replace(case, shard={"exact": False}).train("dp=2")
        _, model = Case(lambda: tower(RunningMean(False)), pairs(), 7, functional.mse_loss).check("dp=2")
        return model.module[1].mean.tolist()

    one, other = run(2, body)
    assert one != other


def test_ranks_that_train_different_models_are_refused():
    def train(plan="dp=2", before_step=lambda model, optimizer: None, loss=functional.mse_loss, shift=0):
        running = scale.start(plan)
        model, optimizer = running.shard(tower(), sgd)
        for inputs, target in running.batches(pairs(), 7):
            loss(model(inputs + shift), target).backward()
            before_step(model, optimizer)
            optimizer.step()
            optimizer.zero_grad()

    def body(rank):
        with pytest.raises(scale.PlanError, match="3.bias differs between ranks after the optimizer's step"):
            train(before_step=lambda model, _: model.module[3].bias.grad.add_(rank))
        with pytest.raises(scale.PlanError, match="the ranks have different learning rates"):
            train("zero=3", lambda _, optimizer: optimizer.param_groups[0].update(lr=0.1 + rank))
        with pytest.raises(scale.PlanError, match="tp=2 needs the same batch on ranks 0 and 1"):
            train("tp=2", shift=rank)
        offset = nn.Parameter(torch.zeros(4))
        own = sgd([offset])
        with pytest.raises(scale.PlanError, match=r"trains a parameter of shape \(4,\) that is in no sharded model"):
            train("dp=2", lambda *_: own.step(), lambda output, target: functional.mse_loss(output + offset, target))

    run(2, body)


def test_whole_parameter_operations_on_shards_are_not_reproducible():
    class Signs(torch.optim.Optimizer):
        def __init__(self, params):
            super().__init__(params, {"lr": 0.1})

        @torch.no_grad()
        def step(self):
            for group in self.param_groups:
                for param in group["params"]:
                    param.sub_(group["lr"] * self.direction(param.grad))

        def direction(self, gradient):
            return gradient.sign()

    class Normalised(Signs):
        def direction(self, gradient):
            return gradient / gradient.norm()

    def body(rank):
        plan = "zero=3 reproducible microbatch=2"
        with pytest.raises(NotReproducible, match="Normalised needs full parameters"):
            scale.start(plan).shard(tower(), Normalised)
        running = scale.start(plan)
        model, _ = running.shard(tower(), Signs)
        with pytest.raises(NotReproducible, match=r"call run.clip\(norm\) instead"):
            for inputs, target in running.batches(pairs(), 4):
                functional.mse_loss(model(inputs), target).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        other = tower()
        other(torch.ones(4)).sum().backward()
        nn.utils.clip_grad_norm_(other.parameters(), 1e-3)
        assert other[0].weight.grad.norm() <= 1e-3

    run(2, body)


def test_the_seed_of_the_script_selects_weights_order_and_dropout():
    def first(before=None, after=None, plan="dp=2"):
        if before:
            torch.manual_seed(before)
        running = scale.start(plan)
        if after:
            torch.manual_seed(after)
        model, _ = running.shard(tower(), sgd)
        batches = [(batch.tolist(), torch.rand(1).item()) for batch in running.batches(range(16), 8)]
        return model.module[0].weight.tolist(), *zip(*batches, strict=True)

    def body(rank):
        one, two = first(before=1), first(before=2)
        assert all(mine != theirs for mine, theirs in zip(one, two, strict=True))
        assert first(after=1) == first(before=1 + rank) == first(before=2, plan="seed=1") == one
        torch.manual_seed(1)
        assert tower()[0].weight.tolist() == one[0]

    run(2, body)


class Trainer:
    """Holds its scheduler and its other state in attributes."""

    def __init__(self, plan):
        self.running = scale.start(plan)
        torch.manual_seed(0)
        net = tower()
        self.average = AveragedModel(net)
        self.model, self.optimizer = self.running.shard(net, sgd)
        self.schedule = lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step))
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)

    def train(self, directory=None, stop=None, accumulate=3, **options):
        running = self.running
        for inputs, target in running.batches(pairs(), 4, epochs=3, checkpoints=directory, **options):
            self.scaler.scale(functional.mse_loss(self.model(inputs), target)).backward()
            if (running.steps + 1) % accumulate == 0:
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.optimizer.zero_grad()
                self.schedule.step()
                self.average.update_parameters(self.model)
            if running.steps + 1 == stop:
                running.stop()
        tensors = [whole(each) for each in (*self.model.parameters(), *self.average.parameters())]
        return tensors, self.schedule.get_last_lr(), self.scaler.get_scale()


def test_a_run_resumes_without_also(tmp_path, monkeypatch):
    def body(rank):
        warnings.simplefilter("error", UserWarning)
        wanted = Trainer("dp=2").train()
        first = Trainer("dp=2")
        first.train(tmp_path / "waits", stop=4, also={"schedule": first.schedule})
        assert first.running.steps == 6
        del first
        torch.testing.assert_close(Trainer("dp=2").train(tmp_path / "waits"), wanted)
        # A save that cannot wait for the optimizer's step includes the gradients.
        monkeypatch.setattr(scale.loop, "_MAX_WAIT", 0)
        first = Trainer("dp=2")
        first.train(tmp_path / "pending", stop=5)
        assert first.running.steps == 5
        del first
        torch.testing.assert_close(Trainer("dp=2").train(tmp_path / "pending"), wanted)

    run(2, body)


def test_a_learning_rate_that_starts_again_is_refused(tmp_path):
    def train(directory, rate, stop=None, **options):
        running = scale.start()
        _, optimizer = running.shard(tower(), sgd, functional.mse_loss)
        # `enumerate` cannot continue its count behind another iterator, such as a progress bar.
        batches = (each for each in running.batches(pairs(), 2, checkpoints=tmp_path / directory, **options))
        for index, batch in enumerate(batches):
            optimizer.param_groups[0]["lr"] = rate(index, running.steps)
            running.step(batch)
            if running.steps + 1 == stop:
                running.stop()
        return running.steps

    def body(rank):
        train("a", lambda index, _: 0.1 / (1 + index), stop=2)
        with pytest.raises(scale.PlanError, match="its learning rate was 0.05, but .* first step, 0.1.*run.steps"):
            train("a", lambda index, _: 0.1 / (1 + index))
        assert train("a", lambda _, step: 0.1 / (1 + step)) == 7
        for stop, options in (2, {}), (4, {"also": {}}), (6, {}), (7, {}):
            assert train("b", lambda _, step: 0.1 / (1 + step % 2), stop, **options) == stop

    run(1, body)
