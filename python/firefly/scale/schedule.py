"""Pipeline schedules as values: what each rank computes, in which order. Nothing here needs torch.

A model is cut into stages; `chunks` of them lie on each rank, stage s on rank s % ranks. The functions that
make schedules play them while they do, so that each rank takes what is ready at its turn. `play` checks any
schedule, also one written by hand: it finds what is missing, what comes twice and what can never begin, and
measures idle time and memory.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Literal, NamedTuple, NoReturn

# Forward; backward as a whole; its two halves: for the stage's inputs, on which the stage before it waits, and for
# its weights, on which nobody waits.
Kind = Literal["F", "B", "I", "W"]
HALVES: dict[Kind, tuple[Kind, ...]] = {"F": ("F",), "B": ("I", "W"), "I": ("I",), "W": ("W",)}


class Action(NamedTuple):
    kind: Kind
    stage: int
    microbatch: int

    def __str__(self) -> str:
        return f"{self.kind} of microbatch {self.microbatch} on stage {self.stage}"


@dataclass(frozen=True)
class Schedule:
    """`actions[r]` is what rank r does, in order."""

    actions: tuple[tuple[Action, ...], ...]
    stages: int
    microbatches: int


class ScheduleError(ValueError):
    """A schedule that would hang, or compute something twice or not at all."""


@dataclass(frozen=True)
class Played:
    """What a run of a schedule takes, in the unit of the costs it was played with."""

    time: float
    # For each rank: the time in which it computes nothing, and the most microbatches of which it holds
    # activations at once, each stage counted for itself.
    idle: tuple[float, ...]
    held: tuple[int, ...]


def gpipe(ranks: int, microbatches: int) -> Schedule:
    """All forward passes, then all backward passes."""
    _check_sizes(ranks, microbatches, 1)
    order = range(microbatches)
    return Schedule(
        tuple(
            tuple([Action("F", rank, m) for m in order] + [Action("B", rank, m) for m in order])
            for rank in range(ranks)
        ),
        ranks,
        microbatches,
    )


def one_forward_one_backward(ranks: int, microbatches: int) -> Schedule:
    """1F1B: as idle as GPipe, but no rank holds more than `ranks` microbatches."""
    return interleaved(ranks, microbatches, 1)


def interleaved(ranks: int, microbatches: int, chunks: int = 2) -> Schedule:
    """1F1B with several stages on each rank: idle for 1/chunks of the time, and holds more."""
    _check_sizes(ranks, microbatches, chunks)
    return _arranged(ranks, microbatches, chunks, split=False)


def zero_bubble(ranks: int, microbatches: int, chunks: int = 1) -> Schedule:
    """Backward in two halves: the one for the weights waits until a rank has nothing else to do.

    Idle for a third of 1F1B's time where the three passes cost the same, and no rank holds more than the first
    one does there."""
    _check_sizes(ranks, microbatches, chunks)
    return _arranged(ranks, microbatches, chunks, split=True)


def play(schedule: Schedule, forward: float = 1, inputs: float = 1, weights: float = 1) -> Played:
    """Runs a schedule with the given costs of each pass of a stage; raises `ScheduleError` if it cannot end."""
    stages, microbatches = schedule.stages, schedule.microbatches
    cost = {"F": forward, "B": inputs + weights, "I": inputs, "W": weights}
    _check_places(schedule)
    ranks = len(schedule.actions)
    # When each pass of (stage, microbatch) ended. What a whole backward does ends both halves.
    ends: dict[Kind, list[float | None]] = {kind: [None] * (stages * microbatches) for kind in ("F", "I", "W")}
    clock, busy = [0.0] * ranks, [0.0] * ranks
    held, peak = [0] * ranks, [0] * ranks
    done = [0] * ranks
    waiting: dict[tuple[Kind, int], int] = {}
    ready = list(range(ranks))
    while ready:
        rank = ready.pop()
        for action in schedule.actions[rank][done[rank] :]:
            kind, stage, microbatch = action
            at = stage * microbatches + microbatch
            own: float | None = 0.0
            other: tuple[Kind, int] | None = None
            if any(ends[half][at] is not None for half in HALVES[kind]):
                raise ScheduleError(f"rank {rank} computes twice: {action}")
            if kind == "W":
                own = ends["I"][at]
            elif kind == "F":
                other = ("F", at - microbatches) if stage > 0 else None
            else:
                own = ends["F"][at]
                other = ("I", at + microbatches) if stage < stages - 1 else None
            if own is None:
                raise ScheduleError(f"rank {rank} has not computed the prerequisite of: {action}")
            begin = clock[rank]
            if other is not None:
                arrived = ends[other[0]][other[1]]
                if arrived is None:
                    waiting[other] = rank
                    break
                begin = max(begin, arrived)
            end = begin + cost[kind]
            clock[rank] = end
            busy[rank] += cost[kind]
            done[rank] += 1
            if kind == "F":
                held[rank] += 1
                peak[rank] = max(peak[rank], held[rank])
            elif kind != "I":
                held[rank] -= 1
            for half in HALVES[kind]:
                ends[half][at] = end
                if (half, at) in waiting:
                    ready.append(waiting.pop((half, at)))
    if any(None in half for half in ends.values()):
        _explain(schedule, done)
    time = max(clock)
    return Played(time, tuple(time - each for each in busy), tuple(peak))


def _explain(schedule: Schedule, done: Sequence[int]) -> NoReturn:
    """Says why a schedule of which the ranks have `done` so many actions does not go on."""
    planned = {
        (half, a.stage, a.microbatch) for actions in schedule.actions for a in actions for half in HALVES[a.kind]
    }
    passes = {"F": "forward", "I": "backward for the inputs", "W": "backward for the weights"}
    for half, stage, microbatch in product(passes, range(schedule.stages), range(schedule.microbatches)):
        if (half, stage, microbatch) not in planned:
            raise ScheduleError(f"no rank computes {passes[half]} of microbatch {microbatch} on stage {stage}")
    stuck = [f"rank {r} before {schedule.actions[r][n]}" for r, n in enumerate(done) if n < len(schedule.actions[r])]
    raise ScheduleError(f"the schedule deadlocks: {', '.join(stuck)}")


def _arranged(ranks: int, microbatches: int, chunks: int, split: bool) -> Schedule:
    """Plays a pipeline whose passes cost the same, and writes down what each rank takes: a forward pass if it may,
    else a backward pass, else what is left for the weights."""
    stages, never = ranks * chunks, 1 << 62
    # How many forward passes a rank may be ahead of its backward passes: with fewer it would wait for the ranks after
    # it, with more it would keep those before it waiting. And what it may hold with those that wait for `W`.
    if chunks == 1:
        lead = [ranks - rank for rank in range(ranks)]
    else:
        lead = [2 * (ranks - rank - 1) + (chunks - 1) * ranks + 1 for rank in range(ranks)]
    room = lead[0]
    forward, inputs = [never] * (stages * microbatches), [never] * (stages * microbatches)
    nexts = [_turns(rank, ranks, microbatches, range(chunks)) for rank in range(ranks)]
    backs = [_turns(rank, ranks, microbatches, range(chunks)[::-1]) for rank in range(ranks)]
    later: list[list[tuple[int, int]]] = [[] for _ in range(ranks)]
    actions: list[list[Action]] = [[] for _ in range(ranks)]
    free, begun, held = [0] * ranks, [0] * ranks, [0] * ranks
    left, now = ranks * chunks * microbatches, 0
    while left or any(later):
        for rank in range(ranks):
            if free[rank] > now:
                continue
            if nexts[rank] and begun[rank] < lead[rank] and held[rank] < room:
                stage, microbatch = nexts[rank][-1]
                at = stage * microbatches + microbatch
                if stage == 0 or forward[at - microbatches] <= now:
                    nexts[rank].pop()
                    held[rank] += 1
                    begun[rank] += 1
                    free[rank] = forward[at] = now + 1
                    actions[rank].append(Action("F", stage, microbatch))
                    continue
            if backs[rank]:
                stage, microbatch = backs[rank][-1]
                at = stage * microbatches + microbatch
                if forward[at] <= now and (stage == stages - 1 or inputs[at + microbatches] <= now):
                    backs[rank].pop()
                    left -= 1
                    begun[rank] -= 1
                    # Nobody waits for the first stage's inputs.
                    halves = split and stage > 0
                    free[rank] = inputs[at] = now + (1 if halves else 2)
                    if halves:
                        later[rank].append((stage, microbatch))
                    else:
                        held[rank] -= 1
                    actions[rank].append(Action("I" if halves else "B", stage, microbatch))
                    continue
            if later[rank]:
                actions[rank].append(Action("W", *later[rank].pop(0)))
                held[rank] -= 1
                free[rank] = now + 1
        now += 1
        assert now <= max(free), "all ranks are idle, but work remains"
    return Schedule(tuple(map(tuple, actions)), stages, microbatches)


def _turns(rank: int, ranks: int, microbatches: int, chunks: Sequence[int]) -> list[tuple[int, int]]:
    """The rank's (stage, microbatch) in their order, last first: as many microbatches as there are ranks go
    through one chunk, then through the next."""
    turns = [
        (chunk * ranks + rank, microbatch)
        for first in range(0, microbatches, ranks)
        for chunk in chunks
        for microbatch in range(first, min(first + ranks, microbatches))
    ]
    return turns[::-1]


def _check_places(schedule: Schedule) -> None:
    """Raises where two ranks compute one stage, or a rank one that there is not."""
    owner: dict[int, int] = {}
    for rank, actions in enumerate(schedule.actions):
        stages, microbatches = {action.stage for action in actions}, {action.microbatch for action in actions}
        if not (stages <= set(range(schedule.stages)) and microbatches <= set(range(schedule.microbatches))):
            raise ScheduleError(
                f"rank {rank} has actions outside of {schedule.stages} stages and {schedule.microbatches} microbatches"
            )
        for stage in stages:
            if owner.setdefault(stage, rank) != rank:
                raise ScheduleError(f"stage {stage} is on ranks {owner[stage]} and {rank}")


def _check_sizes(ranks: int, microbatches: int, chunks: int) -> None:
    for name, value in (("ranks", ranks), ("microbatches", microbatches), ("chunks", chunks)):
        if value < 1:
            raise ScheduleError(f"a schedule needs at least one of its {name}, not {value}")
