"""Pipeline schedules as values: the ordered actions of each rank. This module does not need torch.

In the schedules here, a rank has `chunks` stages, and stage s is on rank s % ranks. They simulate the pipeline, so that
each rank takes an action that is ready. `play` validates any schedule, including a handwritten one. It finds missing
actions, duplicates and deadlocks, and measures idle time and memory.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Literal, NamedTuple, NoReturn

# F: forward. B: full backward. I: backward for the inputs, which the previous stage waits for. W: backward for the
# weights, which no stage waits for.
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
    """`actions[r]` lists the actions of rank r, in order."""

    actions: tuple[tuple[Action, ...], ...]
    stages: int
    microbatches: int
    paired: frozenset[Action] = frozenset()
    """The forward passes that may take turns with the backward pass after them."""

    def ranks(self) -> list[int]:
        """Returns the rank of each stage."""
        found = {action.stage: rank for rank, actions in enumerate(self.actions) for action in actions}
        return [found[stage] for stage in range(self.stages)]


class ScheduleError(ValueError):
    """A schedule that would hang, or compute something twice or not at all."""


@dataclass(frozen=True)
class Played:
    """The cost of a schedule, in the unit of the costs given to `play`."""

    time: float
    # For each rank: its idle time, and the peak number of (stage, microbatch) activations that it holds.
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
    """A split backward pass: the half for the weights runs when a rank would otherwise be idle.

    If the three passes cost the same, the idle time is a third of 1F1B's. No rank holds more activations than the first
    rank of 1F1B.
    """
    _check_sizes(ranks, microbatches, chunks)
    return _arranged(ranks, microbatches, chunks, split=True)


def play(schedule: Schedule, forward: float = 1, inputs: float = 1, weights: float = 1) -> Played:
    """Runs a schedule with the given costs of each pass of a stage; raises `ScheduleError` if it cannot end."""
    stages, microbatches = schedule.stages, schedule.microbatches
    cost = {"F": forward, "B": inputs + weights, "I": inputs, "W": weights}
    _check_placement(schedule)
    ranks = len(schedule.actions)
    # The end time of each pass of (stage, microbatch). A full backward ends both halves.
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
    """Raises the reason why a schedule stalls after each rank's first `done` actions."""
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
    """Simulates a pipeline with equal pass costs, and records the actions. A rank prefers a forward pass, then a
    backward pass, then a deferred weight pass."""
    stages, never = ranks * chunks, 1 << 62
    # `lead` limits how far forward passes run ahead of backward passes. With less, a rank waits for later ranks; with
    # more, it delays earlier ones. `max_held` also counts activations that wait for `W`.
    if chunks == 1:
        lead = [ranks - rank for rank in range(ranks)]
    else:
        lead = [2 * (ranks - rank - 1) + (chunks - 1) * ranks + 1 for rank in range(ranks)]
    max_held = lead[0]
    forward, inputs = [never] * (stages * microbatches), [never] * (stages * microbatches)
    nexts = [_pass_order(rank, ranks, microbatches, range(chunks)) for rank in range(ranks)]
    backs = [_pass_order(rank, ranks, microbatches, range(chunks)[::-1]) for rank in range(ranks)]
    later: list[list[tuple[int, int]]] = [[] for _ in range(ranks)]
    actions: list[list[Action]] = [[] for _ in range(ranks)]
    free, begun, held = [0] * ranks, [0] * ranks, [0] * ranks
    left, now = ranks * chunks * microbatches, 0
    while left or any(later):
        for rank in range(ranks):
            if free[rank] > now:
                continue
            if nexts[rank] and begun[rank] < lead[rank] and held[rank] < max_held:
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
                    # No stage waits for the first stage's input gradients.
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


def _pass_order(rank: int, ranks: int, microbatches: int, chunks: Sequence[int]) -> list[tuple[int, int]]:
    """Returns the rank's (stage, microbatch) pairs in reverse order. Groups of `ranks` microbatches pass through one
    chunk, then through the next."""
    order = [
        (chunk * ranks + rank, microbatch)
        for first in range(0, microbatches, ranks)
        for chunk in chunks
        for microbatch in range(first, min(first + ranks, microbatches))
    ]
    return order[::-1]


def _check_placement(schedule: Schedule) -> None:
    """Raises if two ranks compute one stage, or if an action is out of range."""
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
