"""Models in stages give the losses and gradients of one process."""

import copy
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch._dynamo  # slow to import, as the next but one: once here instead of in every rank
import torch.distributed as dist
import torch.distributed.pipelining.schedules
from firefly import scale
from firefly.scale.engine import Engine
from firefly.scale.pipeline import SCHEDULES, GPipe, Interleaved1F1B, PipeDream, make_subgroups, microbatches, partition
from firefly.scale.plan import PlanError
from firefly.scale.schedule import gpipe, interleaved, one_forward_one_backward, zero_bubble
from firefly.scale.stages import Call, balanced, split
from harness import run
from peak import peak
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.mix = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.up, self.down = nn.Linear(width, 2 * width), nn.Linear(2 * width, width)

    def forward(self, hidden, turn, mask):
        queries, keys, values = (self.mix(self.norm(hidden)) * turn).chunk(3, -1)
        hidden = hidden + functional.scaled_dot_product_attention(queries, keys, values, attn_mask=mask)
        return hidden + self.down(functional.gelu(self.up(hidden)))


class Words(nn.Module):
    """A transformer whose layers take extra arguments derived from the batch, which complicates a split."""

    def __init__(self, layers=4, width=8, words=16):
        super().__init__()
        self.words, self.places = nn.Embedding(words, width), nn.Parameter(torch.randn(6, width))
        self.layers = nn.ModuleList(Block(width) for _ in range(layers))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, words)

    def forward(self, tokens):
        length = tokens.shape[1]
        hidden = self.words(tokens) + self.places[:length]
        turn = torch.cos(torch.arange(length)).view(length, 1)
        mask = torch.ones(length, length, dtype=torch.bool).tril()
        for layer in self.layers:
            hidden = layer(hidden, turn, mask=mask)
        return self.head(self.norm(hidden))


def tower():
    layers = [nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 16)]
    return nn.Sequential(*layers)


def next_word(output, tokens):
    return functional.cross_entropy(output.flatten(0, 1), tokens.flatten())


def made(kind, samples=8):
    """A model, its loss and batches, the same on all ranks."""
    torch.manual_seed(5)
    if kind == "words":
        tokens = torch.randint(0, 16, (3, samples, 6))
        return Words(), next_word, [(each, each) for each in tokens]
    return (
        tower(),
        functional.cross_entropy,
        [(torch.randn(samples, 6), torch.randint(0, 16, (samples,))) for _ in range(3)],
    )


def gradients(model):
    return {name: full(param.grad) for name, param in model.named_parameters()}


def full(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor.clone()


def check_plan(plan, kind, samples=8):
    """Gradients of the first batch one by one, then the losses of some steps."""
    model, loss, batches = made(kind, samples)
    whole, _, _ = made(kind, samples)
    job = scale.start(plan)
    sharded, optimizer = job.shard(model, lambda params: torch.optim.SGD(params, lr=0.5), loss=loss)
    place, size = job.mesh["dp"].get_local_rank(), job.plan.dp
    mine = [tuple(each.chunk(size)[place] for each in batch) for batch in batches]
    loss(whole(batches[0][0]), batches[0][1]).backward()
    wanted = gradients(whole)
    job._backward(job._trained[0], mine[0], nullcontext)
    got = gradients(sharded)
    for name, grad in got.items():
        torch.testing.assert_close(
            grad, wanted[name], rtol=1e-4, atol=1e-6, msg=lambda text, n=name: f"{plan}: {n}: {text}"
        )
    names = [None] * dist.get_world_size()
    dist.all_gather_object(names, sorted(got))
    assert set().union(*names) == set(wanted), plan
    assert sharded.state_dict().keys() == got.keys(), plan
    optimizer.zero_grad()
    with torch.no_grad():
        torch.testing.assert_close(sharded(batches[1][0]), whole(batches[1][0]), msg=lambda text: f"{plan}: {text}")
    reference = torch.optim.SGD(whole.parameters(), lr=0.5)
    for batch, part in zip(batches, mine, strict=True):
        reference.zero_grad()
        expected = loss(whole(batch[0]), batch[1])
        expected.backward()
        reference.step()
        total = job.step(part) / size
        dist.all_reduce(total, group=job.mesh["dp"].get_group())
        torch.testing.assert_close(total, expected.detach(), rtol=1e-4, atol=1e-5, msg=lambda text: f"{plan}: {text}")


def test_every_schedule_on_two_stages_beside_data_parallel_ranks():
    def body(rank):
        for schedule in SCHEDULES:
            check_plan(f"pp=2 dp=2 schedule={schedule}", "words")
        check_plan("pp=2 dp=2 schedule=zero-bubble microbatch=3", "tower", samples=14)
        check_plan("pp=2 dp=2 schedule=zero-bubble zero=3", "words")
        check_plan("pp=2 dp=2 schedule=interleaved zero=1", "words")
        # DTensor's sharding propagation is slow for each new shape, so use one shape.
        check_plan("pp=2 tp=2 microbatch=8", "words")

    run(4, body)


class Tied(Words):
    """The embedding is the output's matrix too, as in GPT-2."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 16, bias=False)
        self.head.weight = self.words.weight


class Twice(nn.Module):
    """Uses one matrix at two places, one after the other."""

    def __init__(self):
        super().__init__()
        self.matrix = nn.Linear(8, 8)

    def forward(self, hidden):
        return hidden + self.matrix(torch.tanh(self.matrix(hidden)))


def engine_check(rank, model, loss, inputs, targets, microbatches, schedule, prepare=lambda part: part):
    """Compares a pipeline's losses and gradients with those of the full model."""
    model, whole = copy.deepcopy(model), copy.deepcopy(model)
    world = dist.get_world_size()
    chunks = 2 if schedule is interleaved else 1
    parts = [prepare(part) for part in split(model, world * chunks, range(rank, world * chunks, world))]
    engine = Engine(parts, dist.group.WORLD, schedule)
    calls = [
        Call((one,), {}, lambda output, other=other: loss(output, other) / microbatches)
        for one, other in zip(inputs.chunk(microbatches), targets.chunk(microbatches), strict=True)
    ]
    losses = engine.train(calls)
    expected = loss(whole(inputs), targets)
    expected.backward()
    if rank == world - 1:
        torch.testing.assert_close(torch.stack(losses).sum(), expected.detach())
    wanted = {name: param.grad for name, param in whole.named_parameters(remove_duplicate=False)}
    for part in parts:
        for name, param in part.named_parameters():
            grad = param.grad.full_tensor() if hasattr(param.grad, "full_tensor") else param.grad
            torch.testing.assert_close(
                grad, wanted[name], rtol=1e-4, atol=1e-6, msg=lambda text, n=name: f"{n}: {text}"
            )


def test_four_stages():
    def body(rank):
        model, loss, ((tokens, _), *_) = made("words")
        for schedule in (one_forward_one_backward, zero_bubble):
            engine_check(rank, model, loss, tokens, tokens, 4, schedule)
        # Fewer microbatches than stages, and another number of them in the next step.
        engine_check(rank, model, loss, tokens, tokens, 1, zero_bubble)
        engine_check(rank, model, loss, tokens, tokens, 2, one_forward_one_backward)
        torch.manual_seed(1)
        engine_check(rank, Tied(), loss, tokens, tokens, 4, one_forward_one_backward)
        twice = nn.Sequential(*(Twice() for _ in range(4)))
        engine_check(rank, twice, functional.mse_loss, torch.randn(8, 8), torch.randn(8, 8), 8, zero_bubble)

    run(4, body)


def test_two_stages():
    """Cases for two ranks: interleaved stages, HaiScale's names, and models that cannot be split."""

    def body(rank):
        model, loss, ((tokens, _), *_) = made("words")
        engine_check(rank, model, loss, tokens, tokens, 4, interleaved)
        whole_batches()
        memory(rank)
        haiscale(rank)
        with pytest.raises(PlanError, match="cannot split Words into 9 stages: it has no .* of at least 9 layers"):
            split(Words(), 9, [0])

    def whole_batches():
        """Hugging Face's convention: named inputs, and an output object with the loss."""

        class WithLoss(Words):
            def forward(self, input_ids, labels):
                output = super().forward(input_ids)
                return SimpleNamespace(loss=next_word(output, labels), logits=output)

        torch.manual_seed(8)
        whole, tokens = WithLoss(), torch.randint(0, 16, (4, 6))
        batch = {"input_ids": tokens, "labels": tokens}
        job = scale.start("pp=2")
        model, _ = job.shard(copy.deepcopy(whole), lambda params: torch.optim.SGD(params, lr=0.1))
        expected = whole(**batch)
        with torch.no_grad():
            torch.testing.assert_close(model(**batch).logits, expected.logits.detach())
        torch.testing.assert_close(job.step(batch), expected.loss.detach())

    def memory(rank):
        """GPipe holds the activations of all microbatches, 1F1B of as many as there are stages after it."""
        torch.manual_seed(8)
        model = nn.Sequential(*(nn.Sequential(nn.Linear(32, 32), nn.Tanh()) for _ in range(16)))
        inputs = torch.randn(8 * 64, 32)
        most = {}
        for schedule in gpipe, one_forward_one_backward:
            (part,) = split(copy.deepcopy(model), 2, [rank])
            assert sum(map(torch.numel, part.parameters())) == sum(map(torch.numel, model.parameters())) / 2
            engine = Engine([part], dist.group.WORLD, schedule)
            calls = [Call((each,), {}, lambda output: output.square().mean()) for each in inputs.chunk(8)]
            engine.train(calls)
            most[schedule] = peak(lambda engine=engine, calls=calls: engine.train(calls))
        layers = 8 * 64 * 32 * 4
        held = 2 - rank
        assert most[gpipe] - most[one_forward_one_backward] > 0.8 * (8 - held) * layers, most

    def haiscale(rank):
        model, loss, ((tokens, _), *_) = made("words")
        whole = copy.deepcopy(model)
        expected = loss(whole(tokens), tokens)
        expected.backward()
        for kind, options in (GPipe, {}), (PipeDream, {"balance": [3, 1]}), (Interleaved1F1B, {"num_model_chunks": 2}):
            dp_group, pp_group = make_subgroups(pp_size=2)
            assert (dp_group.size(), pp_group.size()) == (1, 2)
            part = partition(copy.deepcopy(model), pp_group.rank(), pp_group.size(), **options)
            pipe = kind(part, 4, process_group=pp_group)
            losses, output = pipe.forward_backward(tokens, criterion=lambda *a: loss(*a) / 4, labels=(tokens,))
            pipe.eval()
            if rank == 1:
                torch.testing.assert_close(losses.sum(), expected.detach())
                torch.testing.assert_close(output, whole(tokens).detach())
                torch.testing.assert_close(pipe(tokens), output)
            else:
                assert (losses, output, pipe(tokens)) == (None, None, None)
            for name, param in pipe.named_parameters():
                name = name.removeprefix("module.").removeprefix("0.").removeprefix("1.")
                torch.testing.assert_close(param.grad, whole.get_parameter(name).grad, rtol=1e-4, atol=1e-6)

    run(2, body)


def test_microbatches():
    for samples in range(1, 60):
        for wanted in range(1, samples + 1):
            pieces = microbatches(samples, wanted)
            assert [at for piece in pieces for at in piece] == list(range(samples))
            assert len({len(piece) for piece in pieces[:-1]}) <= 1 and len(pieces[-1]) <= len(pieces[0])
            assert len(pieces[0]) <= -(-samples // wanted), "no larger than wanted"
    assert [len(piece) for piece in microbatches(127, 4)] == [32, 32, 32, 31]
    assert [len(piece) for piece in microbatches(12, 5)] == [2] * 6


def test_layers_are_balanced_by_size():
    assert balanced([1, 1, 1, 1], 2) == [2, 4]
    assert balanced([9, 1, 1, 1, 1, 9], 3) == [1, 5, 6]
    assert balanced([0, 0, 5], 3) == [1, 2, 3]


def test_a_run_resumes_as_a_pipeline_and_back(tmp_path):
    """With a tied parameter, whose optimizer's state has one name in the whole model."""
    pytest.importorskip("firefly.checkpoint")
    data = [(row, row) for row in torch.arange(32 * 6).view(32, 6) * 5 % 16]

    def train(plan, directory=None, stop=None):
        def body(rank):
            job, losses = scale.start(plan), []
            torch.manual_seed(0)
            job.shard(Tied(), lambda params: torch.optim.AdamW(params, lr=0.01), loss=next_word)
            for batch in job.batches(data, 8, epochs=2, checkpoints=directory, every=1):
                losses.append(job.step(batch).item())
                if len(losses) == stop:
                    break
            return losses

        return run(2 if plan else 1, body)[0]

    whole = train("")
    # The last step of each was not saved.
    train("", tmp_path / "run", 3)
    train("pp=2", tmp_path / "run", 6)
    assert train("dp=2", tmp_path / "run") == pytest.approx(whole, rel=1e-4)
