"""The placement of replicas and the choice of the snapshot: pure functions."""

import pytest
from firefly.checkpoint.layout import Box, Held, share
from firefly.checkpoint.replicas import (
    Replica,
    Snapshot,
    first_owners,
    latest_complete,
    place_replicas,
    relocate,
    size_of,
)


def whole(size):
    return Held("float32", (size,), (Box((0,), (size,)),))


def cut(size, rank, ranks):
    start, end = (size * at // ranks for at in (rank, rank + 1))
    return Held("float32", (size,), (Box((start,), (end - start,)),))


def holds(kind, ranks):
    """Weights and an optimizer's state as `kind` spreads them, and a value that all have."""
    rows = {
        "copies": lambda rank: (whole(1 << 20), whole(1 << 20)),
        "sharded": lambda rank: (cut(1 << 20, rank, ranks),) * 2,
        "sharded optimizer": lambda rank: (whole(1 << 20), cut(1 << 20, rank, ranks)),
        "copies of shards": lambda rank: (cut(1 << 20, rank % (ranks // 2), ranks // 2),) * 2,
    }
    return [(dict(zip(("weight", "moment"), rows[kind](rank), strict=True)), {"step"}) for rank in range(ranks)]


@pytest.mark.parametrize("kind", ["copies", "sharded", "sharded optimizer", "copies of shards"])
@pytest.mark.parametrize("nodes", [1, 2, 3, 4])
def test_each_file_is_on_two_nodes(kind, nodes):
    ranks = 2 * nodes
    held = holds(kind, ranks)
    shares = share([tensors for tensors, _ in held])
    where = [rank // 2 for rank in range(ranks)]
    replicas = place_replicas(held, shares, where)
    if nodes == 1:
        assert replicas == [None, None]
        return
    sizes = [0] * ranks
    for rank, replica in enumerate(replicas):
        assert where[replica.rank] != where[rank]
        found = [relocate(part, held[replica.rank][0]) for part in shares[rank]]
        assert replica.local == all(found) == kind.startswith("copies")
        sizes[replica.rank] += size_of(shares[rank], held[rank][0])
    assert max(sizes) <= 1.01 * min(sizes)


def test_the_first_rank_writes_shared_values():
    held = [({}, {"a", "b"}), ({}, {"b", "c"}), ({}, {"c"})]
    assert first_owners(held) == [{"a", "b"}, {"c"}, set()]
    # A value that only one rank has must be sent.
    assert place_replicas(held, [[], [], []], [0, 1, 1]) == [Replica(1, False), Replica(0, False), Replica(0, True)]


def test_the_latest_complete_snapshot_is_chosen():
    old, new, torn = Snapshot(1, 40, 2, 0), Snapshot(2, 7, 2, 1), Snapshot(2, 8, 2, 0)
    assert latest_complete([[], []]) is None
    assert latest_complete([[(old, 0), (old, 1), (new, 1), (torn, 0)], [(new, 0), (torn, 0)]]) == (new, [[1], [0]])
    assert latest_complete([[(torn, 1)], []]) is None
