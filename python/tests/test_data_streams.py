"""firefly.data with data sets that give each reader other samples, and with the script's own seed."""

import os
import random
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from firefly.data import Batches
from harness import run
from torch.utils.data import IterableDataset

pytestmark = pytest.mark.filterwarnings("ignore:the data set has no method `skip`", "ignore:This DataLoader will")


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


class Sized(Stream):
    def __len__(self):
        return len(self.samples())


class Sharded:
    def __init__(self, samples):
        self.shards = [Sized(samples), Sized(samples)]


@dataclass
class Sample:
    number: int


def shuffled(generator, start=0):
    numbers = list(range(start, 96))
    generator.shuffle(numbers)
    return [*range(start), *numbers]


def read(dataset, **options):
    return [sample for batch in Batches(dataset, 8, collate_fn=list, **options) for sample in batch]


def test_ranks_with_different_samples_are_refused():
    def body(rank):
        signs = [torch.randn(4096, generator=torch.Generator().manual_seed(rank)).sign()] * 20
        kinds = [
            lambda: range(rank, 96, 2),
            lambda: shuffled(random.Random(rank)),
            lambda: [Sample(rank)] * 20,
            lambda: signs,
        ]
        for dataset in [*(kind(samples) for kind in (Stream, Sized, Sharded) for samples in kinds), signs]:
            with pytest.raises(ValueError, match="differs between ranks 0 and 1, .*remove any split by rank"):
                next(iter(Batches(dataset, 8, collate_fn=list)))
        for kind in (Stream, Sized):
            with pytest.raises(ValueError, match="sample 48 of the data set differs between ranks"):
                read(kind(lambda: shuffled(random.Random(rank), start=48)))
        # Tensor-parallel ranks each get whole batches, which must be the same.
        with pytest.raises(ValueError, match="differs between ranks"):
            read(Stream(kinds[0]), rank=0, ranks=1, group=dist.group.WORLD)
        return read(Stream(kinds[0]), rank=0, ranks=1)

    assert run(2, body) == [list(range(0, 96, 2)), list(range(1, 96, 2))]


def test_ranks_and_workers_that_shuffle_with_a_global_generator_get_each_sample_once():
    def body(rank):
        random.seed(rank)
        augmented = Stream(lambda: [(number, random.Random().random()) for number in range(96)])
        return (
            read(Stream(lambda: shuffled(random)), num_workers=2 * rank),
            read(Sized(lambda: shuffled(random))),
            [number for number, _ in read(augmented, check_order=False)],
        )

    for first, second in zip(*run(2, body), strict=True):
        assert sorted(first + second) == list(range(96))


@pytest.mark.parametrize("start", [0, 48])
def test_workers_with_different_samples_are_refused(start):
    with pytest.raises(ValueError, match="differs between this rank's workers"):
        read(Stream(lambda: shuffled(random.Random(os.getpid()), start)), num_workers=2)


@pytest.mark.parametrize("kind", [Stream, Sized])
def test_the_check_consumes_no_samples(kind):
    class Once(kind):
        def __iter__(self):
            return source

    source = iter(range(40))
    assert read(Once(lambda: range(40))) == list(range(40))


@pytest.mark.parametrize("kind", [Stream, Sized, Sharded])
def test_resuming_in_another_order_is_refused(kind):
    before = Batches(kind(lambda: shuffled(random.Random(1))), 8, collate_fn=list)
    first = next(iter(before))

    def rest(seed, **options):
        batches = Batches(kind(lambda: shuffled(random.Random(seed))), 4, collate_fn=list)
        batches.load_state_dict(before.state_dict(), **options)
        return [sample for batch in batches for sample in batch]

    whole = read(kind(lambda: shuffled(random.Random(1))), seed=before.state_dict()["seed"])
    assert first + rest(1) == whole
    with pytest.raises(ValueError, match="the data set changed .* another sample at position 0"):
        rest(2)
    assert len(rest(2, accept_changes=True)) == len(whole) - 8


def test_the_default_seed_is_that_of_torch_manual_seed():
    def alone(rank):
        orders = {}
        for seed in (0, 1, 2, 1 << 40):
            torch.manual_seed(seed)
            orders[seed] = read(range(32))
            assert orders[seed] == read(range(32), seed=seed)
            assert read(range(32), seed=0) == orders[0]
        return orders

    def together(rank):
        own = [dist.new_group([each]) for each in range(2)][rank]
        torch.manual_seed(1 + rank)
        return read(range(32)), read(range(32), group=own)

    (orders,) = run(1, alone, init=False)
    assert len({tuple(order) for order in orders.values()}) == 4
    for rank, (shared, own) in enumerate(run(2, together)):
        assert shared == read(range(32), seed=1, rank=rank, ranks=2)
        assert own == orders[0], "groups that cannot compare their seeds must still get the same order"
