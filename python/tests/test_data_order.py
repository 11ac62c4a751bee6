"""The order of samples and what is saved of it: pure functions, tested without a loader."""

import json
import os
import subprocess
import sys
import tracemalloc
from collections import Counter
from itertools import pairwise, permutations
from pathlib import Path
from random import Random

import pytest
from firefly.data_order import Order, Permutation, Turns, batch_at, batches_left, share, smallest_batch
from firefly.data_state import Identity, State

SOURCE = Path(__file__).resolve().parents[1]


def consumed(random, seed, epoch, length, shuffle, prefetched=0):
    """What all ranks together see in an epoch with stops, each followed by another number of ranks and batch size.

    Counting `prefetched` batches as consumed resumes too late."""
    seen, position = [], 0
    while position < length:
        order = Order(seed, epoch, length, shuffle)
        size, ranks = random.randint(1, length), random.randint(1, 9)
        stop = random.randint(1, batches_left(position, size, length))
        first = position
        for number in range(stop):
            batch = batch_at(first, number, size, length)
            for rank in range(ranks):
                seen += [order.index(each) for each in share(batch, rank, ranks)]
            position += len(batch)
        position = batch_at(first, stop - 1 + prefetched, size, length).stop
        record = json.loads(json.dumps(State(seed, epoch, position, shuffle, Identity(length)).to_dict()))
        state = State.from_dict(record)
        seed, epoch, position, shuffle = state.seed, state.epoch, state.position, state.shuffle
    return seen


def test_no_stop_and_no_resize_changes_the_order():
    for run in range(10_000):
        random = Random(run)
        length, epoch, shuffle = random.randint(1, 60), random.randint(0, 3), random.random() < 0.8
        order = Order(run, epoch, length, shuffle)
        undisturbed = [order.index(position) for position in range(length)]
        assert sorted(undisturbed) == list(range(length))
        assert consumed(random, run, epoch, length, shuffle) == undisturbed, run


def test_who_counts_what_was_prefetched_skips_samples():
    """The control: the runs above do stop in mid-epoch, and see a wrong position."""
    wrong = sum(len(consumed(Random(run), run, 0, 60, True, prefetched=1)) < 60 for run in range(100))
    assert wrong > 50


def test_batches_follow_each_other_and_none_is_small():
    for run in range(3000):
        random = Random(run)
        length, size = random.randint(1, 80), random.randint(1, 20)
        first, drop_last = random.randint(0, length), random.random() < 0.3
        batches = [batch_at(first, number, size, length, drop_last) for number in range(length + 3)]
        number = batches_left(first, size, length, drop_last)
        assert not any(batches[number:]) and all(batches[:number])
        left = length - first
        end = length - left % size if drop_last else length
        assert [each for batch in batches for each in batch] == list(range(first, end))
        assert all(len(batch) == size for batch in batches[: number if drop_last else max(number - 2, 0)])
        assert smallest_batch(first, size, length, drop_last) == min(map(len, batches[:number]), default=None)
        assert left <= size or all(2 * len(batch) >= size for batch in batches[:number])


@pytest.mark.parametrize("length", [*range(1, 70), 127, 128, 129, 1000, 4097])
def test_a_permutation_has_every_number_once(length):
    for seed in range(3):
        permutation = Permutation(length, seed)
        assert sorted(permutation[position] for position in range(length)) == list(range(length))


def chi_square(counts, cells):
    """Relative to what chance gives: about 1."""
    expected = sum(counts.values()) / cells
    missing = expected * (cells - len(counts))
    return (missing + sum((count - expected) ** 2 / expected for count in counts.values())) / (cells - 1)


def looks_random(shuffled, length, seeds):
    """Chi-square of which number stands where, of how far neighbours are apart, and of how two seeds differ."""
    places, steps, seeds_apart = Counter(), Counter(), Counter()
    before = [0] * length
    for seed in range(seeds):
        numbers = shuffled(seed)
        places.update(enumerate(numbers))
        steps.update((after - number) % length for number, after in pairwise(numbers))
        seeds_apart.update((number - other) % length for number, other in zip(numbers, before, strict=True))
        before = numbers
    return (
        chi_square(places, length * length),
        chi_square(steps, length - 1),
        chi_square(seeds_apart, length),
    )


def test_a_permutation_looks_random():
    for length in (20, 33, 64, 100):
        permuted = [
            looks_random(lambda seed, n=length: list(map(Permutation(n, seed).__getitem__, range(n))), length, 400)
        ]
        assert all(0.5 < each < 1.8 for each in permuted[0]), (length, permuted)
    # Of a few samples every order is equally likely.
    orders = Counter(tuple(map(Permutation(5, seed).__getitem__, range(5))) for seed in range(6000))
    assert set(orders) == set(permutations(range(5)))
    assert chi_square(orders, 120) < 1.5


def test_the_test_of_randomness_sees_a_bad_shuffle():
    """The controls: a rotation, and steps of a fixed width."""
    rotated = looks_random(lambda seed: [(position + 7 * seed) % 100 for position in range(100)], 100, 400)
    strided = looks_random(lambda seed: [(position * 37 + 11 * seed) % 100 for position in range(100)], 100, 400)
    assert max(rotated) > 5 and max(strided) > 5


def test_a_billion_samples_need_no_list():
    tracemalloc.start()
    order = Order(3, 1, 10**9, shuffle=True)
    numbers = {order.index(position) for position in range(0, 10**9, 10**6)}
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert len(numbers) == 1000 and max(numbers) < 10**9
    assert max(numbers) - min(numbers) > 9 * 10**8
    assert peak < 200_000


def test_seeds_of_samples_differ_by_position_epoch_and_seed():
    seeds = {Order(seed, epoch).seed(at) for seed in range(10) for epoch in range(10) for at in range(-100, 100)}
    assert len(seeds) == 20_000 and all(0 <= seed < 1 << 64 for seed in seeds)


def test_shards_are_read_in_turn(monkeypatch):
    for run in range(1000):
        random = Random(run)
        monkeypatch.setattr(Turns, "RUN", random.choice([1, 2, 5]))
        monkeypatch.setattr(Turns, "GROUP", random.choice([1, 3, 64]))
        lengths = [random.choice([0, 1, random.randrange(30)]) for _ in range(random.randint(1, 9))]
        order = Order(run, 0, len(lengths), shuffle=random.random() < 0.5)
        shards = [order.index(at) for at in range(len(lengths))]
        expected = []
        for at in range(0, len(shards), Turns.GROUP):
            group = shards[at : at + Turns.GROUP]
            for place in range(0, 30, Turns.RUN):
                for shard in group:
                    run_end = min(lengths[shard], place + Turns.RUN)
                    expected += [(shard, each, run_end - each) for each in range(place, run_end)]
        turns = Turns(lengths, order)
        positions = list(range(len(expected)))
        random.shuffle(positions)
        assert {position: turns.at(position) for position in positions} == dict(enumerate(expected))


def test_the_order_of_version_1():
    """Saved positions mean this order: if it changes, data_state.VERSION must, and the old one must stay."""
    order = Order(7, 2, 1000, shuffle=True)
    assert [order.index(position) for position in range(8)] == ORDER
    assert [order.seed(position) for position in (0, 1)] == SEEDS
    turns = Turns([40, 20, 33], Order(7, 2, 3, shuffle=True))
    assert [turns.at(position) for position in (0, 16, 33, 50, 92)] == TURNS
    assert [len(batch_at(0, number, 10, 33)) for number in range(4)] == [10, 10, 7, 6]


ORDER = [494, 957, 350, 728, 233, 870, 591, 742]
SEEDS = [2824870743088961557, 9464791264429177940]
TURNS = [(0, 0, 16), (2, 0, 16), (1, 1, 15), (0, 18, 14), (2, 32, 1)]

STATE = State(7, 2, 640, True, Identity(1000, None, ((123, 0.25), (124, 0.5))))
RECORD = {
    "version": 1,
    "seed": 7,
    "epoch": 2,
    "position": 640,
    "shuffle": True,
    "samples": 1000,
    "shards": None,
    "looks": [[123, 0.25], [124, 0.5]],
    "check": 181069179,
}


def test_the_record_of_version_1():
    assert STATE.to_dict() == RECORD
    assert State.from_dict(json.loads(json.dumps(RECORD))) == STATE


def test_a_damaged_record_is_refused():
    for name, value in RECORD.items():
        if name == "version":
            continue
        for wrong in (None if value is not None else 1, "x", [1], object()):
            with pytest.raises(ValueError, match="is damaged .*: load an earlier checkpoint"):
                State.from_dict({**RECORD, name: wrong})
        with pytest.raises(ValueError, match="is damaged"):
            State.from_dict({key: each for key, each in RECORD.items() if key != name})
    with pytest.raises(ValueError, match="is damaged"):
        State.from_dict({**RECORD, "position": 641})
    for nothing in ({}, None, [], {"version": "1"}, {"epoch": 1}):
        with pytest.raises(ValueError, match="not a firefly.data state"):
            State.from_dict(nothing)
    with pytest.raises(ValueError, match=r"a later release of firefly saved .* \(version 2,"):
        State.from_dict({**RECORD, "version": 2, "more": 1})


def test_how_a_data_set_changed():
    identity = STATE.identity
    assert identity.difference(identity) is None
    assert (
        identity.difference(Identity(1001, None, identity.fingerprints)) == "had 1000 samples and has 1001 samples now"
    )
    assert identity.difference(Identity(None)) == "had 1000 samples and has no known length now"
    other = Identity(1000, None, (identity.fingerprints[0], (124, 0.51)))
    assert identity.difference(other) == "has as many samples as before, but sample 333 differs"
    assert identity.difference(Identity(1000, 5)) == "has as many samples as before, but in different shards"
    # Rounding is no change, and who has not looked cannot tell.
    assert identity.difference(Identity(1000, None, ((123, 0.250001), (124, 0.5)))) is None
    assert identity.difference(Identity(1000)) is None


def test_it_needs_no_torch():
    """An interpreter without any installed package imports the order from the package."""
    code = "import sys; from firefly import data_order, data_state; assert 'torch' not in sys.modules; print('ok')"
    env = {"PYTHONPATH": str(SOURCE), "PATH": os.environ["PATH"]}
    ran = subprocess.run([sys.executable, "-S", "-c", code], env=env, capture_output=True, text=True, check=False)
    assert ran.stdout == "ok\n", ran.stderr
