"""firefly.data with real loaders, their workers, and several processes."""

import random
import warnings

import numpy
import pytest
import torch
import torch.distributed as dist
from firefly.data import Batches
from harness import error_of, run
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, get_worker_info


class Augmented:
    """Each sample tells its number, and what it draws from the three generators."""

    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if not 0 <= index < self.length:
            raise IndexError(index)
        return index, random_draws()


def random_draws():
    return torch.rand(1).item(), random.random(), numpy.random.rand()


class Stream(IterableDataset):
    """Knows no length. As torch's manual has it, it leaves to other workers what is theirs."""

    def __init__(self, length, first=0):
        self.length, self.first = length, first

    def __iter__(self):
        info = get_worker_info()
        for index in range(self.first + (info.id if info else 0), self.length, info.num_workers if info else 1):
            yield index, random_draws()


class SkippingStream(Stream):
    def skip(self, number):
        return Stream(self.length, number)


class Shard:
    """Counts what is read of it."""

    def __init__(self, first, length, read=None):
        self.first, self.length, self.read = first, length, read

    def __len__(self):
        return self.length

    def __iter__(self):
        for index in range(self.first, self.first + self.length):
            if self.read is not None:
                self.read.append(index)
            yield index, random_draws()


class SkippingShard(Shard):
    def skip(self, number):
        return SkippingShard(self.first + number, self.length - number, self.read)


class Sharded:
    def __init__(self, lengths, kind=Shard, read=None):
        self.shards = [kind(sum(lengths[:at]), length, read) for at, length in enumerate(lengths)]


KINDS = {
    "map": Augmented,
    "stream": Stream,
    "skipping stream": SkippingStream,
    "shards": lambda length: Sharded([length // 2, 1, length - length // 2 - 1]),
    "skipping shards": lambda length: Sharded([length // 2, 1, length - length // 2 - 1], SkippingShard),
}


def per_rank(dataset, size, ranks=1, **options):
    """One Batches for each rank, in this process."""
    return [Batches(dataset, size, rank=rank, ranks=ranks, collate_fn=list, **options) for rank in range(ranks)]


def steps(everyone):
    """The global batches."""
    for parts in zip(*everyone, strict=True):
        assert max(map(len, parts)) - min(map(len, parts)) <= 1
        yield [sample for part in parts for sample in part]


def same_on_all(everyone):
    states = [each.state_dict() for each in everyone]
    assert all(state == states[0] for state in states)
    return states[0]


@pytest.mark.filterwarnings("ignore:the data set has no method `skip`", "ignore:This DataLoader will create")
@pytest.mark.parametrize("kind", KINDS)
def test_stops_ranks_and_workers_change_nothing(kind):
    """Numbers and random numbers of all samples, through two epochs."""
    for seed in range(4):
        rng = random.Random(f"{kind} {seed}")
        length, size = rng.randint(30, 60), rng.randint(7, 12)
        dataset = KINDS[kind](length)
        (alone,) = per_rank(dataset, size, seed=seed)
        expected = [[sample for batch in alone for sample in batch] for _ in range(2)]
        assert [sorted(index for index, _ in epoch) for epoch in expected] == [list(range(length))] * 2
        assert len({draws for epoch in expected for _, draws in epoch}) == 2 * length

        seen, state = [[], []], None
        while state is None or state["epoch"] < 2:
            workers = rng.choice([0, 0, 1, 2, 3])
            persistent = {"persistent_workers": True} if workers and rng.random() < 0.5 else {}
            # The state brings the seed.
            everyone = per_rank(
                dataset, size, rng.randint(1, 4), seed=0 if state else seed, num_workers=workers, **persistent
            )
            for each in everyone:
                if state:
                    each.load_state_dict(state)
            stop = rng.randint(1, 12)
            while stop and everyone[0].epoch < 2:
                epoch = everyone[0].epoch
                for batch in steps(everyone):
                    seen[epoch] += batch
                    state = same_on_all(everyone)
                    assert state["position"] == len(seen[epoch])
                    stop -= 1
                    if not stop:
                        break
                else:
                    state = same_on_all(everyone)
        assert seen == expected


def test_torchs_own_loader_depends_on_its_workers():
    """The control: the data sets above would notice."""

    def read(dataset, workers):
        return [each for batch in DataLoader(dataset, 4, num_workers=workers, collate_fn=list) for each in batch]

    torch.manual_seed(0)
    assert [index for index, _ in read(Stream(20), 2)] != list(range(20))
    draws = [read(Augmented(20), workers) for workers in (1, 2)]
    assert draws[0] != draws[1]


def test_ranks_read_their_own_shards():
    """Sixteen shards, interleaved in blocks of 16 samples: with 4 ranks each has 4 of them."""
    read = [[] for _ in range(4)]
    for rank in range(4):
        for _ in Batches(Sharded([64] * 16, read=read[rank]), 256, rank=rank, ranks=4, collate_fn=list):
            pass
    assert sorted(index for each in read for index in each) == list(range(16 * 64))


def test_skip_avoids_rereading():
    for kind, again in ((SkippingShard, 0), (Shard, 100)):
        before = Batches(Sharded([200], kind), 10, collate_fn=list)
        for _ in before:
            if before.position == 100:
                break
        read = []
        after = Batches(Sharded([200], kind, read), 10, collate_fn=list)
        after.load_state_dict(before.state_dict())
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            assert next(iter(after))[0][0] == 100
            assert next(iter(after))[0][0] == 110
        assert len(read) == again + 20
        texts = [str(each.message) for each in warned]
        assert texts == ["the data set has no method `skip`: it is reread from the start up to sample 100"] * bool(
            again
        )


def test_every_state_resumes_at_its_position():
    """Also after the last batch, where what follows an epoch is still to be done, and after the epoch."""
    batches = Batches(range(10), 5)
    states = [batches.state_dict()]
    for _ in batches:
        states.append(batches.state_dict())
    states.append(batches.state_dict())
    assert [(state["epoch"], state["position"]) for state in states] == [(0, 0), (0, 5), (0, 10), (1, 0)]
    left = []
    for state in states:
        batches.load_state_dict(state)
        left.append(len(list(batches)))
        assert (batches.epoch, batches.position) == (state["epoch"] + 1, 0)
    assert left == [2, 1, 0, 2]


def test_another_batch_size_keeps_the_order():
    whole = [sample for batch in Batches(range(50), 10, collate_fn=list) for sample in batch]
    seen, state = [], Batches(range(50), 10).state_dict()
    for size in (10, 7, 25):
        batches = Batches(range(50), size, collate_fn=list)
        batches.load_state_dict(state)
        for batch in batches:
            seen += batch
            state = batches.state_dict()
            if size < 25:
                break
    assert seen == whole


def test_each_iteration_uses_the_current_ranks(monkeypatch):
    """A job continues with fewer ranks, in the same process."""
    batches = Batches(range(40), 10, shuffle=False, collate_fn=list)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert next(iter(batches)) == [5, 6, 7, 8, 9]
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    assert next(iter(batches)) == list(range(10, 20))


def test_set_epoch_is_called():
    class Ordered(Stream):
        def set_epoch(self, epoch):
            self.first = epoch

    for workers in ({}, {"num_workers": 1, "persistent_workers": True}):
        batches = Batches(Ordered(20), 10, collate_fn=list, **workers)
        for epoch in range(3):
            assert [index for batch in batches for index, _ in batch] == list(range(epoch, 20))


def test_a_data_set_must_not_see_the_worker(monkeypatch):
    """If a release of torch keeps that elsewhere, each worker would leave samples out."""
    monkeypatch.setattr("firefly.data_read.get_worker_info", lambda: "a worker")
    with pytest.raises(RuntimeError, match="num_workers=0"):
        next(iter(Batches(Stream(20), 10)))


@pytest.mark.parametrize("kind", ["stream", "shards"])
def test_a_read_that_failed_is_done_again(kind):
    """Not taken for the end of the data."""

    def fails_once(index):
        if index == 33 and not failed:
            failed.append(index)
            raise OSError("try again")
        return index

    class Failing(Shard):
        def __iter__(self):
            return (fails_once(index) for index in range(self.length))

    class FailingStream(IterableDataset):
        def __iter__(self):
            return iter(Failing(0, 50))

    failed, seen = [], []
    batches = Batches(FailingStream() if kind == "stream" else Failing(0, 50), 10, collate_fn=list)
    with pytest.raises(OSError, match="try again"):
        for batch in batches:
            seen += batch
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for batch in batches:
            seen += batch
    assert seen == list(range(50))


def test_the_trainers_random_numbers_are_left_alone():
    def drawn(dataset):
        torch.manual_seed(0), random.seed(0), numpy.random.seed(0)
        for _ in Batches(dataset, 5) if dataset else ():
            pass
        return random_draws()

    assert drawn(Augmented(20)) == drawn(Stream(20)) == drawn(None)


def test_random_numbers_of_a_batch_repeat():
    """Those drawn while samples are joined, as masks of tokens are."""

    def masked(samples):
        return [torch.rand(1).item() for _ in samples]

    first = list(Batches(range(40), 8, collate_fn=masked))
    again = Batches(range(40), 8, collate_fn=masked, num_workers=2)
    assert list(again) == first
    assert len({each for batch in first for each in batch}) == 40


def test_weights_make_the_mean_over_ranks_that_of_the_batch():
    values = torch.randn(23, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    for ranks in (1, 2, 3, 5):
        everyone = [Batches(TensorDataset(values), 10, rank=rank, ranks=ranks) for rank in range(ranks)]
        means, weights = [], set()
        for parts in zip(*everyone, strict=True):
            means.append(sum(part.mean() * each.weight for (part,), each in zip(parts, everyone, strict=True)) / ranks)
            weights.update(each.weight for each in everyone)
        (alone,) = [Batches(TensorDataset(values), 10, seed=0)]
        assert torch.allclose(torch.stack(means), torch.stack([part.mean() for (part,) in alone]))
        assert (weights == {1.0}) == (ranks == 1)


def test_options_of_the_loader_reach_it():
    batches = Batches(TensorDataset(torch.arange(12)), 5, drop_last=True, num_workers=1, prefetch_factor=4, timeout=30)
    assert (len(batches), len(batches.dataset), batches.batch_size) == (2, 12, 5)
    assert [len(part) for (part,) in batches] == [5, 5]
    assert [part.tolist() for (part,) in Batches(TensorDataset(torch.arange(4)), 2, shuffle=False)] == [[0, 1], [2, 3]]


def test_ranks_share_batches_through_their_group():
    def train(rank):
        batches = Batches(Augmented(50), 16, seed=3, num_workers=1, collate_fn=list)
        for batch in batches:
            yield batch, batches.state_dict()

    parts = run(3, lambda rank: list(train(rank)))
    (alone,) = per_rank(Augmented(50), 16, seed=3)
    for number, batch in enumerate(alone):
        assert [sample for rank in range(3) for sample in parts[rank][number][0]] == batch
        assert all(parts[rank][number][1] == alone.state_dict() for rank in range(3))


def test_jobs_of_other_sizes_go_on_where_one_stopped():
    """Each time all processes end, and others begin with what one of them had saved."""
    for seed in range(3):
        rng = random.Random(seed)
        (alone,) = per_rank(Augmented(67), 9, seed=seed)
        expected = [sample for batch in alone for sample in batch]
        seen, state = [], None
        while len(seen) < 67:
            ranks, workers, stop = rng.randint(1, 4), rng.randint(0, 2), rng.randint(1, 5)

            def train(rank, seed=seed, state=state, workers=workers, stop=stop):
                batches = Batches(Augmented(67), 9, seed=seed, num_workers=workers, collate_fn=list)
                if state:
                    batches.load_state_dict(state)
                return [(batch, batches.state_dict()) for batch, _ in zip(batches, range(stop), strict=False)]

            for parts in zip(*run(ranks, train), strict=True):
                seen += [sample for batch, _ in parts for sample in batch]
                state = rng.choice(parts)[1]
        assert seen == expected


def test_a_group_shares_batches_of_its_own():
    """Of four ranks, as with two stages of a pipeline: each pair gets all samples."""

    def train(rank):
        groups = [dist.new_group([0, 1]), dist.new_group([2, 3])]
        wrong = error_of(lambda: list(Batches(range(20), 8, group=groups[rank < 2])))[1]
        return list(Batches(range(20), 8, group=groups[rank > 1], collate_fn=list)), wrong

    parts, errors = zip(*run(4, train), strict=True)
    assert parts[:2] == parts[2:]
    assert [one + other for one, other in zip(*parts[:2], strict=True)] == list(Batches(range(20), 8, collate_fn=list))
    assert set(errors) == {"this process is not in the `group` that shares the batches"}


def test_ranks_that_differ_are_named_on_all():
    def train(rank):
        def message(dataset=range(40), size=8, **options):
            return error_of(lambda: list(Batches(dataset, size, **options)))[1]

        before = Batches([0.0] * 40, 8, rank=0, ranks=1)
        next(iter(before))
        changed = Batches([float(rank)] * 40, 8)
        changed.load_state_dict(before.state_dict())
        return [
            message(rank=rank, ranks=2 + rank),
            message(rank=0, ranks=2),
            message(seed=rank),
            message(size=8 + rank),
            message(size=3 - 2 * rank),
            message(dataset=range(40 + rank)),
            message(dataset=[rank] * 40),
            error_of(lambda: list(changed))[1],
        ]

    here, there = run(2, train)
    assert here == there
    for message, expected in zip(
        here,
        [
            "`ranks` is 3 on rank 1 and 2 on rank 0",
            "no process has rank 1 of 2",
            "`seed` is 1 on rank 1 and 0 on rank 0",
            "`batch_size` is 9 on rank 1 and 8 on rank 0",
            "rank 1: the last batch of an epoch can be as small as 1, too few for 2 ranks",
            "rank 1 has a different data set from rank 0: in comparison, it had 40 samples and has 41 samples now",
            "rank 1 has a different data set from rank 0: in comparison, it has as many samples as before",
            "rank 1: the data set changed since the state was saved: it has as many samples as before, but sample 0",
        ],
        strict=True,
    ):
        assert expected in message


@pytest.mark.filterwarnings("ignore:the data set has no method `skip`")
def test_a_data_set_that_changed():
    def saved(dataset):
        batches = Batches(dataset, 4)
        next(iter(batches))
        return batches.state_dict()

    def resume(dataset, state, **options):
        batches = Batches(dataset, 4)
        batches.load_state_dict(state, **options)
        return len(list(batches))

    images = torch.rand(20, 3, 3)
    state = saved(TensorDataset(images))
    assert resume(TensorDataset(images), state) == 4
    for other, how in (
        (TensorDataset(images[:19]), "it had 20 samples and has 19 samples now"),
        (TensorDataset(images.flip(0)), "sample 0 differs"),
        (TensorDataset(images.double()), None),  # as large, and rounded otherwise: the same
        (TensorDataset(images.view(20, 9)), "sample 0 differs"),
    ):
        if how:
            with pytest.raises(ValueError, match=f"the data set changed since the state was saved: .*{how}"):
                resume(other, state)
        assert resume(other, state, accept_changes=True) == 4
    with pytest.raises(ValueError, match="in different shards"):
        resume(Sharded([10, 10]), saved(Sharded([15, 5])))
    with pytest.raises(ValueError, match="it has 3 samples now, and 4 of epoch 0 were consumed"):
        resume(Stream(3), saved(Stream(20)))
    with pytest.raises(ValueError, match="saved with shuffle=True, and these batches have False"):
        Batches(range(20), 4, shuffle=False).load_state_dict(saved(range(20)))


def test_four_samples_are_read_twice_as_a_fingerprint():
    class Noted(list):
        def __getitem__(self, index):
            read.append(index)
            return index

    read = []
    batches = Batches(Noted(range(30)), 10, shuffle=False)
    for _ in range(2):
        assert len(list(batches)) == 3
    assert read == [0, 0, 10, 10, 20, 20, 29, 29, *range(30), *range(30)]


def test_samples_with_their_own_generator_cause_a_warning():
    class Own(Augmented):
        def __getitem__(self, index):
            return numpy.random.default_rng().random()

    batches = Batches(Own(20), 4)
    with pytest.warns(UserWarning, match="sample 0 differs each time it is read"):
        next(iter(batches))
    again = Batches(Own(20), 4)
    again.load_state_dict(batches.state_dict())
    with pytest.warns(UserWarning, match="sample 0 differs"):
        assert len(list(again)) == 4


@pytest.mark.parametrize(
    ("arguments", "options", "error"),
    [
        ((range(10), 5), {"seed": -1}, "seed must be an integer of at least 0, not -1"),
        ((range(10), 0), {}, "batch_size must be an integer of at least 1"),
        ((range(10), 2.5), {}, "batch_size must be an integer"),
        (([], 5), {}, "the data set is empty"),
        ((range(10), 11), {}, "a batch of 11 is larger than the data set, which has 10 samples"),
        ((Stream(0), 5), {}, "the data set is empty"),
        ((Stream(10), 11), {}, "a batch of 11 is larger than the data set, which has 10 samples"),
        ((Sharded([0, 0]), 5), {}, "the data set is empty"),
        ((Stream(10), 5), {"shuffle": True}, "cannot shuffle an iterable data set"),
        ((iter(range(10)), 5), {}, "an iterator can be read only once"),
        ((7, 5), {}, "int is not a data set"),
        ((range(10), 5), {"rank": 1}, "pass both `rank` and `ranks`, or neither"),
        ((range(10), 5), {"rank": 2, "ranks": 2}, "rank 2 of 2 does not exist"),
        ((range(10), 5), {"rank": 0, "ranks": 6}, "can be as small as 5, too few for 6 ranks: use a batch_size of 12"),
        ((range(11), 5), {"rank": 0, "ranks": 4}, "can be as small as 3, too few for 4 ranks"),
        ((Stream(10), 5), {"rank": 0, "ranks": 4}, "can be as small as 3, too few for 4 ranks"),
        ((range(10), 5), {"sampler": [1]}, "takes no `sampler`: the order follows from `seed`"),
    ],
)
def test_bad_input(arguments, options, error):
    with pytest.raises((ValueError, TypeError), match=error):
        list(Batches(*arguments, **options))


def test_shards_that_lie_about_their_length():
    class Lying(Shard):
        def __iter__(self):
            return iter(range(self.length + self.first))

    for more, error in ((1, "`len`.*, but has more samples"), (-1, "`len`.*, but ended after 9 samples")):
        dataset = Sharded([10])
        dataset.shards = [Lying(more, 10)]
        with pytest.raises(ValueError, match=error):
            list(Batches(dataset, 5))


def test_one_pass_at_a_time():
    batches = Batches(range(20), 5)
    first = iter(batches)
    next(first)
    next(iter(batches))
    with pytest.raises(RuntimeError, match="this iterator is invalid: another loop has started, or a state was loaded"):
        next(first)
    assert batches.position == 10


def test_hugging_face_data_sets():
    datasets = pytest.importorskip("datasets", reason="Hugging Face datasets NOT TESTED: pip install datasets")
    columns = {"number": list(range(40)), "text": [f"line {number}" for number in range(40)]}
    for dataset in (
        datasets.Dataset.from_dict(columns),
        datasets.Dataset.from_dict(columns).with_format("torch"),
        datasets.Dataset.from_dict(columns).to_iterable_dataset(num_shards=4),
        datasets.Dataset.from_dict(columns).to_iterable_dataset(num_shards=4).with_format("torch"),
        datasets.Dataset.from_dict(columns).to_iterable_dataset(num_shards=4).shuffle(seed=1, buffer_size=8),
    ):
        seen, state = [], None
        for ranks, workers in ((1, 0), (2, 1), (3, 0)):
            everyone = [Batches(dataset, 8, rank=rank, ranks=ranks, num_workers=workers) for rank in range(ranks)]
            for each in everyone:
                if state:
                    each.load_state_dict(state)
            for _, parts in zip(range(2), zip(*everyone, strict=True), strict=False):
                seen += [text for part in parts for text in part["text"]]
                state = same_on_all(everyone)
        whole = Batches(dataset, 8)
        assert seen == [text for batch in whole for text in batch["text"]]
        assert sorted(seen) == sorted(columns["text"])


def hugging_face_stream(kind, seed=1):
    datasets = pytest.importorskip("datasets", reason="Hugging Face datasets NOT TESTED: pip install datasets")

    def stream(numbers, shards):
        return datasets.Dataset.from_dict({"number": list(numbers)}).to_iterable_dataset(num_shards=shards)

    if kind == "shuffled":
        return stream(range(48), 4).shuffle(seed=seed, buffer_size=8)
    parts = [stream(range(24), 3), stream(range(24, 48), 3)]
    strategy = "all_exhausted_without_replacement"
    if kind == "interleaved":
        return datasets.interleave_datasets(parts, stopping_strategy=strategy).shuffle(seed=seed, buffer_size=4)
    return datasets.interleave_datasets(parts, probabilities=[0.7, 0.3], seed=seed, stopping_strategy=strategy)


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("kind", ["shuffled", "interleaved", "weighted"])
def test_hugging_face_streams_give_each_sample_once_in_every_epoch(kind):
    """The order is the stream's own for that epoch, whatever the workers, ranks and stops."""
    expected = []
    for epoch in range(3):
        stream = hugging_face_stream(kind)
        stream.set_epoch(epoch)
        expected.append([sample["number"] for sample in stream])
        assert sorted(expected[-1]) == list(range(48))
    assert expected[0] != expected[1] != expected[2]

    seen, state = [[], [], []], None
    for ranks, workers, stop in ((1, 0, 7), (2, 0, 2), (1, 2, 5), (3, 0, 4)):
        everyone = [
            Batches(hugging_face_stream(kind), 8, rank=rank, ranks=ranks, num_workers=workers, collate_fn=list)
            for rank in range(ranks)
        ]
        for each in everyone if state else ():
            each.load_state_dict(state)
        while stop:
            epoch = everyone[0].epoch
            for batch in steps(everyone):
                seen[epoch] += [sample["number"] for sample in batch]
                state, stop = same_on_all(everyone), stop - 1
                if not stop:
                    break
    assert seen == expected


def test_a_hugging_face_stream_with_another_seed_is_rejected():
    """Without a seed, each process would shuffle differently."""
    before = Batches(hugging_face_stream("shuffled"), 8)
    next(iter(before))
    same, other = (Batches(hugging_face_stream("shuffled", seed), 8) for seed in (1, None))
    for each in (same, other):
        each.load_state_dict(before.state_dict())
    assert len(list(iter(same))) == 5
    with pytest.raises(ValueError, match="starts with different samples .*`seed`"):
        next(iter(other))

    def body(rank):
        return error_of(lambda: next(iter(Batches(hugging_face_stream("shuffled", seed=None), 8))))[1]

    assert all("rank 1 has a different data set from rank 0" in error for error in run(2, body))
