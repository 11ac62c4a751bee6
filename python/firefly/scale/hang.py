"""The text of hang reports: which ranks keep others waiting, and at which line. No clock, no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

__all__ = ["MIN_WAIT_SECONDS", "Hang", "RankStatus", "Reports", "Traffic", "Wait", "explain", "format_ranks"]


MIN_WAIT_SECONDS = 1.0
"""A shorter wait is no hang."""
_RECHECK_SECONDS = 0.3
"""Seconds between two checks of ranks that have all reached the operation."""
_DEVICE_WAIT_SECONDS = 10.0
"""How long an operation that all ranks have enqueued may stay incomplete. Their GPUs may be running earlier kernels."""


@dataclass(frozen=True)
class Wait:
    """An operation in which a rank waits."""

    operation: str
    group: str
    number: int
    """The operation's sequence number in its group; 0 for point-to-point messages."""
    seconds: float
    missing: tuple[int, ...] | None
    """The ranks that it waits for, or None if the backend does not report them."""
    on_device: bool = False
    """The operation is incomplete on the GPU. The rank's thread may be waiting for it, or for something else."""


@dataclass(frozen=True)
class RankStatus:
    """A rank's current activity and location."""

    activity: str
    """As in "rank 1 computes"."""
    line: str = ""
    """The current line of the user's program."""
    details: str = ""
    wait: Wait | None = None
    numbers: Mapping[str, int] = field(default_factory=dict)
    """For each of the rank's groups, the number of operations that it has started."""


@dataclass(frozen=True)
class Hang:
    """A report, and the key by which a recurring hang is recognised."""

    culprits: frozenset[tuple[int, str]]
    """The late ranks with their activity and line. If none is late, the ranks that wait for each other."""
    seconds: float
    who: str
    text: str
    late: bool = True
    """Some rank has not reached the operation. Otherwise all have, and may be about to continue."""


class Traffic:
    """A group's data transfer. A large operation on a slow network is not a hang."""

    # Heartbeats between nodes are a few hundred bytes a second.
    _INTERVAL, _MIN_BYTES = 0.2, 1 << 16

    def __init__(self) -> None:
        self._at, self._bytes, self._flowing = 0.0, 0, False

    def is_flowing(self, now: float, total_bytes: int) -> bool:
        """`total_bytes` is the number of bytes sent and received so far."""
        if now - self._at >= self._INTERVAL:
            self._flowing = total_bytes - self._bytes >= self._MIN_BYTES
            self._at, self._bytes = now, total_bytes
        return self._flowing


class Reports:
    """The schedule of reports: each hang is reported once, and once more when it ends."""

    def __init__(self) -> None:
        self.open: Hang | None = None
        """The reported hang that has not ended yet."""
        self._lasted = 0.0
        # If no rank is late: the ranks that waited at the last check.
        self._arrived: frozenset[tuple[int, str]] = frozenset()
        # The previous duration of each hang.
        self._usual: dict[frozenset[tuple[int, str]], float] = {}

    def add(self, hang: Hang) -> tuple[str | None, float]:
        """Returns the text to print, and the seconds until the next check (0 for none)."""
        # A late notification can start a check in which the ranks have just begun another wait.
        if hang.seconds < MIN_WAIT_SECONDS:
            return None, MIN_WAIT_SECONDS - hang.seconds
        if self.open and {rank for rank, _ in hang.culprits} <= {rank for rank, _ in self.open.culprits}:
            return None, 0.0
        # On a busy machine, a rank that was stopped or slow needs time to complete the operation.
        before, self._arrived = self._arrived, frozenset() if hang.late else hang.culprits
        if not hang.late and before != hang.culprits:
            return None, _RECHECK_SECONDS
        # A recurring wait, such as for a rank that writes a file, is reported again only if it takes much longer.
        threshold = 2 * self._usual.get(hang.culprits, 0.0)
        if hang.seconds < threshold:
            return None, threshold - hang.seconds
        self.open, self._lasted = hang, hang.seconds
        return hang.text, 0.0

    def wait_ended(self, waited: float) -> None:
        """Records that a rank has stopped waiting after `waited` seconds."""
        self._lasted = max(self._lasted, waited)

    def end(self) -> str | None:
        """The text to print when no rank waits any more."""
        if self.open is None:
            return None
        hang, self.open = self.open, None
        self._usual[hang.culprits] = self._lasted
        return f"the wait for {hang.who} is over, after {self._lasted:.1f} s"


def format_ranks(ranks: Iterable[int]) -> str:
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


def explain(statuses: Mapping[int, RankStatus]) -> Hang | None:
    """The hang that the ranks' statuses show, or None if no rank waits."""
    waits = {rank: status.wait for rank, status in statuses.items() if status.wait}
    missing = {rank: _missing(rank, wait, statuses) for rank, wait in waits.items()}
    # An operation that all ranks have enqueued does not excuse a rank that is late for another one.
    others = {rank: wait for rank, wait in waits.items() if missing[rank] or not wait.on_device}
    waits = others or {rank: wait for rank, wait in waits.items() if wait.seconds >= _DEVICE_WAIT_SECONDS}
    if not waits:
        return None
    pairs = [(rank, other) for rank in waits for other in missing[rank]]
    # A rank is not to blame if it waits itself, or if it has already done its part.
    absent = {other for rank, other in pairs if other not in waits and not _arrived(statuses, other, waits[rank])}
    arrived = [(rank, other) for rank, other in pairs if _arrived(statuses, other, waits[rank])]
    # Ranks that have completed the operation have sent their part. Others may be waiting for a third rank.
    unreachable = [(rank, other) for rank, other in arrived if not _same(waits.get(other), waits[rank])] or arrived
    seconds = max(wait.seconds for wait in waits.values())
    if absent:
        who = format_ranks(absent)
        head = f"{who} {'keep' if len(absent) > 1 else 'keeps'} {format_ranks(waits)} waiting"
    elif unreachable:
        ends = {rank for pair in unreachable for rank in pair}
        # If all broken links have one rank in common, that rank is the suspect.
        common = {rank for rank in ends if all(rank in pair for pair in unreachable)}
        who = format_ranks(ends)
        between = " and ".join(map(format_ranks, (common, ends - common))) if len(common) == 1 else who
        head = f"the link between {between} is down or slow: the ranks are in the operation, but no data arrives"
    elif not others:
        who = format_ranks(waits)
        head = f"NCCL is stalled on {who} although no rank is late: a GPU is busy or hangs, sizes differ, or a link is down"
    else:
        who = format_ranks(waits)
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
        status = statuses.get(rank, RankStatus("does not respond"))
        lines.append(f"rank {rank} {status.activity}{status.line and f' at {status.line}'}{status.details}")
    # Many ranks wait at the same line.
    alike: dict[tuple[str, str], list[int]] = {}
    for rank, wait in sorted(waits.items()):
        alike.setdefault((wait.operation, statuses[rank].line), []).append(rank)
    for (operation, line), ranks in alike.items():
        lines.append(f"{format_ranks(ranks)} {'wait' if len(ranks) > 1 else 'waits'} in {operation} at {line}")
    culprits = frozenset(
        (rank, statuses[rank].activity + statuses[rank].line) for rank in absent or waits if rank in statuses
    )
    return Hang(culprits, seconds, who, "\n    ".join(lines), late=bool(absent))


def _same(one: Wait | None, other: Wait) -> bool:
    return one is not None and (one.group, one.number) == (other.group, other.number)


def _arrived(statuses: Mapping[int, RankStatus], rank: int, wait: Wait) -> bool:
    """Whether a rank has started the operation in which another rank waits for it."""
    # For NCCL, `_missing` has compared the numbers already.
    return not wait.on_device and rank in statuses and statuses[rank].numbers.get(wait.group, 0) >= wait.number > 0


def _missing(rank: int, wait: Wait, statuses: Mapping[int, RankStatus]) -> tuple[int, ...]:
    if wait.missing is not None:
        return wait.missing
    # The ranks that have started fewer operations in a common group. A silent rank may be in any group.
    mine = statuses[rank].numbers
    if wait.on_device:
        mine = {wait.group: mine.get(wait.group, 0)}
    return tuple(
        other
        for other, status in statuses.items()
        if not status.numbers or any(status.numbers.get(group, number) < number for group, number in mine.items())
    )
