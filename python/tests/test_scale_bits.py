"""Bitwise reproducibility on any number of ranks, under every plan that promises it.

    python python/tests/test_scale_bits.py [--steps 200] [--ranks 1,2,3,4,6,8] [--types float32,bfloat16]

prints a hash of all parameters and optimizer state for each plan, dtype and number of ranks. With `--time`, it prints
the step time relative to the same plan without `reproducible`.
"""

import argparse
import copy
import tempfile
import time
from functools import partial

import pytest
import torch
from firefly import scale
from firefly.data import Batches
from firefly.scale.canonical_tree import PartialSums, part, rounds
from harness import error_of, run
from torch import nn
from torch.nn import functional

BATCH, MICROBATCH = 24, 3
PLANS = {"copies of the model": "", "ZeRO 1": "zero=1", "ZeRO 2": "zero=2", "fully sharded": "fsdp"}


class Net(nn.Module):
    """A small transformer, with dropout, and sizes that no number of ranks divides."""

    def __init__(self, width=12, layers=2) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, width)
        layer = nn.TransformerEncoderLayer(width, 3, width * 3 // 2 + 1, 0.1, batch_first=True)
        self.layers = nn.ModuleList(copy.deepcopy(layer) for _ in range(layers))
        self.head = nn.Linear(width, 11)

    def forward(self, text):
        hidden = self.embed(text)
        for layer in self.layers:
            hidden = layer(hidden)
        return self.head(hidden).float()


class Branches(Net):
    """Some layers are for some microbatches only, and one for none."""

    def __init__(self) -> None:
        super().__init__()
        self.sometimes, self.never = nn.Linear(11, 11), nn.Linear(11, 11)

    def forward(self, text):
        output = super().forward(text)
        return self.sometimes(output) if text[0, 0] % 3 == 0 else output


class Text(torch.utils.data.Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        return (torch.arange(8) * (index % 5 + 1) + index) % 11


def train(plan, steps, dtype=torch.float32, net=Net, directory=None, microbatch=MICROBATCH, **settings):
    """The run's hash after so many steps."""
    run = scale.start(f"microbatch={microbatch} {plan}")
    # `Branches` chooses by a microbatch's first sample, so it cannot equal a run without microbatches.
    make = partial(torch.optim.AdamW, lr=0.01, **settings)
    model, optimizer = run.shard(net().to(dtype), make, exact=net is not Branches)
    for text in run.batches(Text(), BATCH, epochs=1000, checkpoints=directory, every=1):
        if run.steps == steps:
            break
        functional.cross_entropy(model(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten()).backward()
        run.clip(1.0)
        optimizer.step()
        optimizer.zero_grad()
    return run.digest()


@pytest.mark.slow
def test_results_are_bitwise_identical_on_any_number_of_ranks():
    def all_plans(rank):
        every = [("", torch.float32), ("fsdp", torch.float32), ("", torch.bfloat16), ("fsdp", torch.bfloat16)]
        found = {each: train(f"{each[0]} reproducible", 2, each[1]) for each in every}
        found["branches", None] = train("fsdp reproducible", 2, net=Branches)
        # The negative control: without `reproducible`, the order of sums changes the hash.
        return found, train("", 2) if torch.distributed.get_world_size() in (1, 3) else None

    (single_process,) = run(1, all_plans)
    for dtype in (torch.float32, torch.bfloat16):
        assert len({bits for (_, each), bits in single_process[0].items() if each == dtype}) == 1
    for ranks in (2, 3, 4):
        for found, ordinary in run(ranks, all_plans):
            assert found == single_process[0], f"{ranks} ranks"
            assert ordinary != single_process[1]


def test_a_resume_on_another_number_of_ranks_is_bitwise_identical():
    with tempfile.TemporaryDirectory() as directory:
        (whole,) = run(1, lambda rank: train("reproducible", 6))
        run(2, lambda rank: train("reproducible", 3, directory=directory))
        assert run(3, lambda rank: train("fsdp reproducible", 5, directory=directory))
        assert set(run(2, lambda rank: train("reproducible", 6, directory=directory))) == {whole}


def test_irreproducible_setups_are_refused():
    class WithStatistics(Net):
        def __init__(self):
            super().__init__()
            self.norm = nn.BatchNorm1d(12)
            self.embed.register_forward_hook(lambda module, args, out: self.norm(out.transpose(1, 2)).transpose(1, 2))

    def manual(*after):
        """Runs a loop that applies the functions `after` to each microbatch's loss."""
        running = scale.start("reproducible microbatch=6 zero=1")
        model, optimizer = running.shard(nn.Linear(2, 1), torch.optim.SGD)
        for batch in running.batches(torch.ones(48, 2), BATCH):
            loss = model(batch).sum()
            for call in after:
                call(running, loss, optimizer)

    def backward(running, loss, optimizer):
        loss.backward(retain_graph=True)

    def refusals(rank):
        return [
            error_of(lambda: train("reproducible", 1, net=WithStatistics)),
            error_of(lambda: train("reproducible", 1, fused=True)),
            error_of(lambda: train("reproducible tp=2", 1)),
            error_of(lambda: scale.start("fsdp reproducible microbatch=3").shard(Net(), torch.optim.Adafactor)),
            error_of(lambda: scale.start("reproducible")),
            error_of(lambda: train("reproducible", 1, microbatch=BATCH)),
            error_of(lambda: manual(backward)),
            error_of(lambda: manual(backward, backward)),
            error_of(lambda: manual(lambda running, loss, optimizer: running.shard(Net(), torch.optim.SGD))),
        ]

    for found in run(2, refusals):
        texts = [text for _, text, _ in found]
        assert texts[0].startswith("norm.running_mean changes") and "GroupNorm" in texts[0]
        assert "fused=True" in texts[1]
        assert texts[2].startswith("tp=2 cannot be used with reproducible")
        assert texts[3].startswith("Adafactor needs full parameters")
        assert texts[4].startswith("microbatch is needed")
        assert "too few for 2 ranks" in texts[5]
        assert texts[6].startswith("weight still has the gradient of the previous batch")
        assert texts[7].startswith("backward() is called again for the same microbatch")
        assert texts[8].startswith("reproducible supports only one model")


def test_every_rank_adds_along_the_same_tree():
    def tree(leaves):
        if len(leaves) == 1:
            return str(leaves[0])
        left = 1
        while left * 2 < len(leaves):
            left *= 2
        return f"({tree(leaves[:left])}+{tree(leaves[left:])})"

    for number in range(1, 40):
        sums = PartialSums(number, lambda left, right: f"({left}+{right})")
        for leaf in range(number):
            sums.push(range(leaf, leaf + 1), str(leaf))
            assert len(sums.sums) <= number.bit_length()
        assert sums.sums == [(range(number), tree(range(number)))]
        for ranks in range(1, number + 1):
            assert [leaf for rank in range(ranks) for leaf in part(number, rank, ranks)] == list(range(number))
            assert [leaf for now in rounds(number, ranks) for leaf in now] == list(range(number))


def test_a_process_gets_several_parts_of_each_batch():
    whole = Batches(range(20), 8, shuffle=True)
    parts = Batches(range(20), 8, shuffle=True, rank=[0, 2, 3], ranks=4)
    given = iter(parts)
    for batch in whole:
        size = len(batch)
        for part_ in (0, 2, 3):
            before = parts.position
            assert next(given).tolist() == batch[part_ * size // 4 : (part_ + 1) * size // 4].tolist()
            assert parts.size == size and parts.position == before + (size if part_ == 3 else 0)
    with pytest.raises(ValueError, match="rank 4 of 4"):
        Batches(range(20), 8, rank=[1, 4], ranks=4)


def table(steps, sizes, types):
    """Prints all hashes; whether there is one for each type."""
    same = True
    print(f"{steps} steps; a hash of all parameters and states of the optimizer", flush=True)
    for dtype in types:
        hashes = set()
        for name, plan in PLANS.items():
            for ranks in sizes:
                body = partial(_train, f"{plan} reproducible", steps, dtype)
                hashes |= _say(dtype, f"{name}, {ranks} ranks", run(ranks, body, watchdog=3600))
        for before, after in [(4, 3), (1, 6), (8, 2)]:
            with tempfile.TemporaryDirectory() as directory:
                run(before, partial(_train, "fsdp reproducible", steps // 2, dtype, directory=directory), watchdog=3600)
                found = run(after, partial(_train, "reproducible", steps, dtype, directory=directory), watchdog=3600)
            hashes |= _say(dtype, f"fully sharded on {before} ranks, then copies on {after}", found)
        same = same and len(hashes) == 1
    return same


def _train(plan, steps, dtype, rank, **more):
    return train(plan, steps, dtype, **more)


def _say(dtype, what, found):
    print(f"{str(dtype)[6:]:9} {what:45} {' '.join(sorted(set(found)))}", flush=True)
    return set(found)


def step_times(ranks, plan, microbatches, dtype, blocks=15, steps=4):
    """Returns interleaved step times without and with `reproducible`."""

    def measure(rank):
        runs = []
        size = 8 * ranks * microbatches
        for word in ("", "reproducible"):
            run_ = scale.start(f"{plan} microbatch=8 {word}")
            run_.shard(Net(192, 4).to(dtype), lambda params: torch.optim.AdamW(params, lr=1e-3), _loss)
            texts = torch.randint(11, (8 * size, 49))
            data = torch.utils.data.TensorDataset(texts[:, :-1], texts[:, 1:])
            runs.append((run_, run_.batches(data, size, epochs=10**6)))
        seconds = []
        for _ in range(blocks):
            for run_, batches in runs:
                torch.distributed.barrier()
                began, until = time.perf_counter(), run_.steps + steps
                while run_.steps < until:
                    run_.step(next(batches))
                seconds.append(time.perf_counter() - began)
        return seconds[2::2], seconds[3::2]

    return run(ranks, measure, watchdog=3600)[0]


def _loss(output, target):
    return functional.cross_entropy(output.flatten(0, 1), target.flatten())


def compare_times(sizes, types):
    print("seconds of 4 steps with `reproducible`, divided by those without: median, and quartiles")
    for ranks in sizes:
        for plan in ("", "fsdp"):
            for microbatches in (1, 4):
                for dtype in types:
                    plain, ours = step_times(ranks, plan, microbatches, dtype)
                    ratios = sorted(b / a for a, b in zip(plain, ours, strict=True))
                    low, middle, high = (ratios[len(ratios) * part // 4] for part in (1, 2, 3))
                    print(
                        f"{ranks} ranks  {plan or 'copies':6} {microbatches} microbatches a rank  {str(dtype)[6:]:9}"
                        f"{middle:.3f}  ({low:.3f} to {high:.3f})",
                        flush=True,
                    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--ranks", default="1,2,3,4,6,8")
    parser.add_argument("--types", default="float32,bfloat16")
    parser.add_argument("--time", action="store_true")
    given = parser.parse_args()
    sizes = [int(each) for each in given.ranks.split(",")]
    types = [getattr(torch, each) for each in given.types.split(",")]
    raise SystemExit(compare_times(sizes, types) if given.time else not table(given.steps, sizes, types))
