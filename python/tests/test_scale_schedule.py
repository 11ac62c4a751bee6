"""Every pipeline schedule of a usual size ends, computes everything once, and is as busy as promised."""

import dataclasses
from itertools import product

import pytest
from firefly.scale.dualpipe import dualpipe
from firefly.scale.schedule import (
    Action,
    Schedule,
    ScheduleError,
    gpipe,
    interleaved,
    one_forward_one_backward,
    play,
    zero_bubble,
)

RANKS, MICROBATCHES, CHUNKS = range(1, 9), range(1, 33), range(1, 5)


def test_without_chunks_all_are_idle_as_their_formulas_say():
    for ranks in RANKS:
        for microbatches in MICROBATCHES:
            size = f"{ranks} ranks, {microbatches} microbatches"
            all_at_once, alternating = (
                play(gpipe(ranks, microbatches)),
                play(one_forward_one_backward(ranks, microbatches)),
            )
            assert max(all_at_once.idle) == max(alternating.idle) == 3 * (ranks - 1), size
            assert set(all_at_once.held) == {microbatches}, size
            assert alternating.held == tuple(min(ranks - rank, microbatches) for rank in range(ranks)), size


def most_held(ranks, chunks):
    """By the first rank of an interleaved pipeline."""
    return 2 * (ranks - 1) + (chunks - 1) * ranks + 1


def test_interleaved_schedules():
    for ranks, microbatches, chunks in product(RANKS, MICROBATCHES, CHUNKS):
        size = f"{ranks} ranks, {microbatches} microbatches, {chunks} chunks"
        played = play(interleaved(ranks, microbatches, chunks))
        # In passes of one stage, which cost 1/chunks of a rank's: never worse than 1F1B, and best where the
        # microbatches go round in whole groups.
        assert max(played.idle) <= 3 * (ranks - 1) * (chunks if microbatches % ranks else 1), size
        assert max(played.held) <= most_held(ranks, chunks), size


def test_zero_bubble_schedules():
    for ranks, microbatches, chunks in product(RANKS, MICROBATCHES, CHUNKS):
        size = f"{ranks} ranks, {microbatches} microbatches, {chunks} chunks"
        played = play(zero_bubble(ranks, microbatches, chunks))
        # ZB1P: (ranks - 1)(F + B - 2W), where B is the whole backward. It counts on a full pipeline.
        bound = (ranks - 1) * (1 + 2 - 2) if microbatches >= ranks else 3 * (ranks - 1)
        assert max(played.idle) <= bound * chunks, size
        assert max(played.held) <= (ranks if chunks == 1 else most_held(ranks, chunks)), size


def test_dualpipe_schedules():
    for ranks, microbatches in product(RANKS, range(1, 20)):
        size = f"{ranks} ranks, {microbatches} microbatches"
        schedule = dualpipe(ranks, microbatches)
        # Its stages are half as large as those of 1F1B, which is idle for 3 * (ranks - 1).
        played = play(schedule, 0.5, 0.5, 0.5)
        assert max(played.idle) <= (ranks - 1) * (1 if microbatches >= 2 * ranks else 3), size
        assert max(played.held) <= 2 * ranks + 1, size
        assert schedule.ranks() == [*range(ranks), *reversed(range(ranks))], size


def with_actions(schedule, rank, actions):
    changed = list(schedule.actions)
    changed[rank] = tuple(actions)
    return dataclasses.replace(schedule, actions=tuple(changed))


def test_a_bad_schedule_is_found():
    good = zero_bubble(3, 4)
    first, *rest = good.actions[1]
    bad = {
        "no rank computes forward of microbatch 3 on stage 0": with_actions(
            good, 0, [a for a in good.actions[0] if a.microbatch != 3]
        ),
        "rank 1 computes twice: F of microbatch 0 on stage 1": with_actions(good, 1, [first, first, *rest]),
        "no rank computes backward for the weights of microbatch 2 on stage 2": with_actions(
            good, 2, [a for a in good.actions[2] if a != Action("W", 2, 2)]
        ),
        "rank 2 has not computed the prerequisite of: W of microbatch 3 on stage 2": with_actions(
            good, 2, sorted(good.actions[2], key=lambda a: a != Action("W", 2, 3))
        ),
        "stage 1 is on ranks 1 and 2": with_actions(good, 2, [*good.actions[2], first]),
        "outside of 3 stages and 4 microbatches": with_actions(good, 2, [*good.actions[2], Action("F", 2, 4)]),
    }
    for message, schedule in bad.items():
        with pytest.raises(ScheduleError, match=message):
            play(schedule)
    # Each order is possible by itself, but the first rank wants the gradient before it gives the second microbatch,
    # and the second rank wants that first.
    crossed = Schedule(
        (
            (Action("F", 0, 0), Action("B", 0, 0), Action("F", 0, 1), Action("B", 0, 1)),
            (Action("F", 1, 0), Action("F", 1, 1), Action("B", 1, 0), Action("B", 1, 1)),
        ),
        stages=2,
        microbatches=2,
    )
    with pytest.raises(
        ScheduleError, match="rank 0 before B of microbatch 0 on stage 0, rank 1 before F of microbatch 1"
    ):
        play(crossed)
    with pytest.raises(ScheduleError, match="microbatches, not 0"):
        gpipe(2, 0)
