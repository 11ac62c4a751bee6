"""The saved state of `firefly.data`: a run's position in its data, which is identical on all ranks.

Corrupt records and those of later releases are rejected. docs/formats.md lists the fields. The module imports neither
torch nor the rest of the package.
"""

import json
import math
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

__all__ = ["VERSION", "Identity", "State", "probe_indices"]

# The version of the fields, and of the sample order that positions refer to.
VERSION = 1


@dataclass(frozen=True)
class Identity:
    """The properties that identify a data set."""

    samples: int | None
    """None if the data set has no length."""
    shards: int | None = None
    """Checksum of the shards' lengths, where it has shards."""
    fingerprints: tuple[tuple[int, float], ...] = ()
    """For each probed sample: a checksum of its exact values, and the mean magnitude of its floats."""

    def difference(self, now: "Identity") -> str | None:
        """Describes how `now` differs, as the predicate of a sentence about the data set."""
        if self.samples != now.samples:
            return f"had {_count(self.samples)} and has {_count(now.samples)} now"
        if self.shards != now.shards:
            return "has as many samples as before, but in different shards"
        # Fingerprints are empty before the first batch, and for nondeterministic samples.
        for at, (old, new) in enumerate(zip(self.fingerprints, now.fingerprints, strict=False)):
            # Rounding differs between CPUs and libraries.
            if old[0] != new[0] or not math.isclose(old[1], new[1], rel_tol=1e-3, abs_tol=1e-6):
                if self.samples is None:
                    return "starts with different samples (does a `shuffle` or `interleave_datasets` lack its `seed`?)"
                return f"has as many samples as before, but sample {probe_indices(self.samples or 0)[at]} differs"
        return None


def probe_indices(samples: int) -> list[int]:
    """Returns the indices of the fingerprinted samples: the first, the last, and two in between."""
    return sorted({0, samples // 3, 2 * samples // 3, samples - 1})


def _count(samples: int | None) -> str:
    return "no known length" if samples is None else f"{samples} samples"


@dataclass(frozen=True)
class State:
    """A run's progress: `position` samples of `epoch` are consumed."""

    seed: int
    epoch: int
    position: int
    shuffle: bool
    identity: Identity

    def to_dict(self) -> dict[str, Any]:
        """Returns plain values, which suit any checkpoint and JSON."""
        fields = {
            "version": VERSION,
            "seed": self.seed,
            "epoch": self.epoch,
            "position": self.position,
            "shuffle": self.shuffle,
            "samples": self.identity.samples,
            "shards": self.identity.shards,
            "looks": [list(each) for each in self.identity.fingerprints],
        }
        return {**fields, "check": _check(fields)}

    @classmethod
    def from_dict(cls, record: Mapping[str, Any]) -> "State":
        """Parses the result of `to_dict`, or raises ValueError."""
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
            fingerprints = tuple((int(exact), float(size)) for exact, size in record["looks"])
            identity = Identity(record["samples"], record["shards"], fingerprints)
            return cls(record["seed"], record["epoch"], record["position"], record["shuffle"], identity)
        except (KeyError, TypeError, ValueError) as error:
            why = f"it has no {error}" if isinstance(error, KeyError) else str(error)
            raise ValueError(f"the saved state of the data is damaged ({why}): load an earlier checkpoint") from None


def _check(fields: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())
