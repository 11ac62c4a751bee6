"""What `firefly.data` saves: where a run stands in its data, in a few numbers that are the same on every rank.

A record that is damaged, or that a later release wrote, is refused, and two data sets tell in words how they differ.
docs/formats.md has the fields. Needs no other module of the package, nor torch.
"""

import json
import math
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

__all__ = ["VERSION", "Known", "State", "looked_at"]

# Of the fields, and of the order in which a position is a place.
VERSION = 1


@dataclass(frozen=True)
class Known:
    """By what a data set is known again."""

    samples: int | None
    """None if only reading to the end would tell."""
    shards: int | None = None
    """Checksum of the shards' lengths, where it has shards."""
    looks: tuple[tuple[int, float], ...] = ()
    """Of the samples `looked_at`: checksum of all that is exact in them, mean size of their real numbers."""

    def difference(self, now: "Known") -> str | None:
        """What is otherwise in `now`, in words that go on after "the data set"."""
        if self.samples != now.samples:
            return f"had {_count(self.samples)} and has {_count(now.samples)} now"
        if self.shards != now.shards:
            return "has as many samples as before, but in different shards"
        # Where nobody has looked, or looking does not help, there is nothing to compare.
        for at, (old, new) in enumerate(zip(self.looks, now.looks, strict=False)):
            # Other processors and libraries round real numbers otherwise.
            if old[0] != new[0] or not math.isclose(old[1], new[1], rel_tol=1e-3, abs_tol=1e-6):
                return f"has as many samples as before, but sample {looked_at(self.samples or 0)[at]} differs"
        return None


def looked_at(samples: int) -> list[int]:
    """The samples by which a data set is known: the first, the last, and two between."""
    return sorted({0, samples // 3, 2 * samples // 3, samples - 1})


def _count(samples: int | None) -> str:
    return "no known length" if samples is None else f"{samples} samples"


@dataclass(frozen=True)
class State:
    """Where a run stands: `position` samples of `epoch` are consumed."""

    seed: int
    epoch: int
    position: int
    shuffle: bool
    known: Known

    def to_dict(self) -> dict[str, Any]:
        """Plain numbers, for any checkpoint and for JSON."""
        fields = {
            "version": VERSION,
            "seed": self.seed,
            "epoch": self.epoch,
            "position": self.position,
            "shuffle": self.shuffle,
            "samples": self.known.samples,
            "shards": self.known.shards,
            "looks": [list(look) for look in self.known.looks],
        }
        return {**fields, "check": _check(fields)}

    @classmethod
    def from_dict(cls, record: Mapping[str, Any]) -> "State":
        """The state that `to_dict` made a record of, or a ValueError."""
        if not isinstance(record, Mapping) or not isinstance(record.get("version"), int):
            raise ValueError("not a firefly.data state: it has no version")  # noqa: TRY004 - callers catch one type
        if record["version"] > VERSION:
            raise ValueError(
                f"a later release of firefly saved this state of the data (version {record['version']}, and this "
                f"release reads up to {VERSION}): resume with that release or a newer one"
            )
        try:
            fields = {name: value for name, value in record.items() if name != "check"}
            if record["check"] != _check(fields):
                raise ValueError("its checksum is wrong")
            looks = tuple((int(exact), float(size)) for exact, size in record["looks"])
            known = Known(record["samples"], record["shards"], looks)
            return cls(record["seed"], record["epoch"], record["position"], record["shuffle"], known)
        except (KeyError, TypeError, ValueError) as error:
            why = f"it has no {error}" if isinstance(error, KeyError) else str(error)
            raise ValueError(f"the saved state of the data is damaged ({why}): load an earlier checkpoint") from None


def _check(fields: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())
