"""What is said of a hang: who keeps the others waiting, and which line of Python each rank is at. No clock, no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

__all__ = ["Flow", "Hang", "Place", "Reports", "Wait", "explain", "ranks_in_words"]


_LOOKS_AGAIN = 0.3
"""Seconds from one look to the next at ranks that have all come."""


@dataclass(frozen=True)
class Wait:
    """An operation in which a rank waits."""

    operation: str
    group: str
    number: int
    """Of the operation in its group; 0 for messages between two ranks."""
    seconds: float
    missing: tuple[int, ...] | None
    """Whom it waits for, or None where the backend does not tell."""


@dataclass(frozen=True)
class Place:
    """Where a rank is."""

    doing: str
    """As in "rank 1 computes"."""
    line: str = ""
    """Of the user's program."""
    more: str = ""
    wait: Wait | None = None
    numbers: Mapping[str, int] = field(default_factory=dict)
    """By group that this rank is in: how many operations it has begun."""


@dataclass(frozen=True)
class Hang:
    """What to say, and how to know the same hang again."""

    culprits: frozenset[tuple[int, str]]
    """Ranks with what they do and where. If nobody is missing, those that wait for each other."""
    seconds: float
    who: str
    text: str
    late: bool = True
    """Somebody has not come to the operation. Otherwise all have, and may be about to go on."""


class Flow:
    """Whether a group moves data: a large operation on a slow network is no hang."""

    # Signs of life between nodes are some hundred bytes a second.
    _EVERY, _LEAST = 0.2, 1 << 16

    def __init__(self) -> None:
        self._at, self._bytes, self._moves = 0.0, 0, False

    def look(self, now: float, carried: int) -> bool:
        """`carried`: bytes that have gone to and fro until now."""
        if now - self._at >= self._EVERY:
            self._moves = carried - self._bytes >= self._LEAST
            self._at, self._bytes = now, carried
        return self._moves


class Reports:
    """What is said when: each hang once, and a line when it is over."""

    def __init__(self) -> None:
        self.open: Hang | None = None
        """What has been reported, and is not over."""
        self._lasted = 0.0
        # Where all have come: who waited at the last look.
        self._came: frozenset[tuple[int, str]] = frozenset()
        # How long each took before.
        self._usual: dict[frozenset[tuple[int, str]], float] = {}

    def add(self, hang: Hang) -> tuple[str | None, float]:
        """What to say of it, or in how many seconds to look again, if it lasts (0: not)."""
        if self.open and {rank for rank, _ in hang.culprits} <= {rank for rank, _ in self.open.culprits}:
            return None, 0.0
        # A rank that was stopped or slow is not through at once, on a busy machine.
        before, self._came = self._came, frozenset() if hang.late else hang.culprits
        if not hang.late and before != hang.culprits:
            return None, _LOOKS_AGAIN
        # What has come and gone before, as a file that one rank writes, is news only when it takes much longer.
        news = 2 * self._usual.get(hang.culprits, 0.0)
        if hang.seconds < news:
            return None, news - hang.seconds
        self.open, self._lasted = hang, hang.seconds
        return hang.text, 0.0

    def goes_on(self, waited: float) -> None:
        """A rank has waited for so long, and does not any more."""
        self._lasted = max(self._lasted, waited)

    def end(self) -> str | None:
        """What to say when nobody waits any more."""
        if self.open is None:
            return None
        hang, self.open = self.open, None
        self._usual[hang.culprits] = self._lasted
        return f"the wait for {hang.who} is over, after {self._lasted:.1f} s"


def ranks_in_words(ranks: Iterable[int]) -> str:
    """`rank 3`, `ranks 0 to 2 and 5`."""
    spans: list[list[int]] = []
    for rank in sorted(ranks):
        if spans and rank == spans[-1][1] + 1:
            spans[-1][1] = rank
        else:
            spans.append([rank, rank])
    parts: list[str] = []
    for first, last in spans:
        parts += (
            [str(first)] if first == last else [str(first), str(last)] if last == first + 1 else [f"{first} to {last}"]
        )
    words = " and ".join([", ".join(parts[:-1]), parts[-1]] if len(parts) > 1 else parts)
    return f"{'rank' if len(parts) == 1 and parts[0].isdigit() else 'ranks'} {words}"


def explain(places: Mapping[int, Place]) -> Hang | None:
    """What hangs, as told by every rank's place; None if nobody waits."""
    waits = {rank: place.wait for rank, place in places.items() if place.wait}
    if not waits:
        return None
    missing = {rank: _missing(rank, wait, places) for rank, wait in waits.items()}
    pairs = [(rank, other) for rank, others in missing.items() for other in others]
    # Who waits is not to blame, but whom that leads to; nor is who has done its part and gone on.
    absent = {other for rank, other in pairs if other not in waits and not _came(places, other, waits[rank])}
    came = [(rank, other) for rank, other in pairs if _came(places, other, waits[rank])]
    # Those who are through with the operation have sent their part; others may lack a third one's.
    cut = [(rank, other) for rank, other in came if not _same(waits.get(other), waits[rank])] or came
    seconds = max(wait.seconds for wait in waits.values())
    if absent:
        who = ranks_in_words(absent)
        head = f"{who} {'keep' if len(absent) > 1 else 'keeps'} {ranks_in_words(waits)} waiting"
    elif cut:
        ends = {rank for pair in cut for rank in pair}
        # Where one rank's links are all cut, it is the one to look at.
        common = {rank for rank in ends if all(rank in pair for pair in cut)}
        who = ranks_in_words(ends)
        between = " and ".join(map(ranks_in_words, (common, ends - common))) if len(common) == 1 else who
        head = f"the link between {between} is down or slow: the ranks are in the operation, but no data arrives"
    else:
        who = ranks_in_words(waits)
        alone = len({wait.operation for wait in waits.values()}) == 1 and not pairs
        why = (
            "in one operation: their tensors may differ in size, or a link is down"
            if alone
            else "in different operations"
        )
        head = f"{who} wait for each other {why}"
    head += f", for {seconds:.1f} s so far"
    lines = [head]
    for rank in sorted(absent):
        place = places.get(rank, Place("does not respond"))
        lines.append(f"rank {rank} {place.doing}{place.line and f' at {place.line}'}{place.more}")
    # Many ranks wait at the same line.
    alike: dict[tuple[str, str], list[int]] = {}
    for rank, wait in sorted(waits.items()):
        alike.setdefault((wait.operation, places[rank].line), []).append(rank)
    for (operation, line), ranks in alike.items():
        lines.append(f"{ranks_in_words(ranks)} {'wait' if len(ranks) > 1 else 'waits'} in {operation} at {line}")
    culprits = frozenset((rank, places[rank].doing + places[rank].line) for rank in absent or waits if rank in places)
    return Hang(culprits, seconds, who, "\n    ".join(lines), late=bool(absent))


def _same(one: Wait | None, other: Wait) -> bool:
    return one is not None and (one.group, one.number) == (other.group, other.number)


def _came(places: Mapping[int, Place], rank: int, wait: Wait) -> bool:
    """Whether a rank has begun the operation in which another one waits for it."""
    return rank in places and places[rank].numbers.get(wait.group, 0) >= wait.number > 0


def _missing(rank: int, wait: Wait, places: Mapping[int, Place]) -> tuple[int, ...]:
    if wait.missing is not None:
        return wait.missing
    # In the groups that both are in, whoever has begun fewer operations. One that says nothing may be in any.
    mine = places[rank].numbers
    return tuple(
        other
        for other, place in places.items()
        if not place.numbers or any(place.numbers.get(group, number) < number for group, number in mine.items())
    )
