"""The plan of an endurance test: rounds of overlapping mishaps, chosen by a seed."""

import random

from catalog import MISHAPS, Impact, Mishap
from guide import CLUSTER


def can_overlap(mishaps: list[Mishap]) -> bool:
    impacts = {each.impact for each in mishaps}
    return (
        # Each strikes another machine.
        len(set(mishaps)) == len(mishaps) <= len(CLUSTER)
        and sum(each.is_outermost for each in mishaps) <= 1
        and sum(each.is_cluster_wide for each in mishaps) <= 1
        # The checks of a reboot need the servers of all machines.
        and not {Impact.REBOOT_OF_ALL, Impact.MACHINE} <= impacts
    )


def nesting_depth(mishap: Mishap) -> int:
    """A deeper mishap begins later and ends sooner. One on the whole cluster would hide the diagnosis of the others."""
    return 0 if mishap.is_outermost else 2 if mishap.is_cluster_wide else 1


def random_rounds(seed: int, count: int) -> list[list[Mishap]]:
    """All kinds of mishap occur equally often."""
    rng = random.Random(seed)
    remaining: list[Mishap] = []
    while len(remaining) < count:
        remaining += rng.sample(list(MISHAPS.values()), min(len(MISHAPS), count - len(remaining)))
    rounds = []
    while remaining:
        chosen = [remaining.pop(0)]
        for candidate in list(remaining):
            if can_overlap([*chosen, candidate]):
                chosen.append(candidate)
                remaining.remove(candidate)
        rounds.append(sorted(chosen, key=nesting_depth))
    return rounds


def named_round(text: str) -> list[Mishap]:
    """Parses `full_disk` or `full_disk+slow_link`."""
    names = text.split("+")
    if unknown := set(names) - set(MISHAPS):
        raise SystemExit(f"there is no mishap {', '.join(unknown)}: choose from {', '.join(MISHAPS)}")
    mishaps = [MISHAPS[name] for name in names]
    if not can_overlap(mishaps):
        raise SystemExit(f"cannot run {text}, because these mishaps cannot overlap: separate them with spaces")
    return sorted(mishaps, key=nesting_depth)
