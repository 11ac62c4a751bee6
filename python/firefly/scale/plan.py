"""The parallelism settings of a run, parsed from a string such as `dp=auto tp=2 zero=3`.

This module needs neither torch nor a process group. docs/scale.md lists the settings.
"""

import difflib
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

__all__ = ["SCHEDULES", "Plan", "PlanError"]

SCHEDULES = ("gpipe", "1f1b", "interleaved", "zero-bubble", "dualpipe")
PRECISIONS = ("auto", "bf16", "fp8")


class PlanError(ValueError):
    """A plan that is inconsistent, or does not fit the ranks or the model. The message starts with the setting."""


@dataclass(frozen=True)
class Plan:
    """Parallel sizes, whose product is the number of ranks. `tp` ranks are adjacent, and `pp` ranks are furthest
    apart."""

    dp: int = 0
    """Data-parallel size. 0 (`auto`) takes the ranks that the other sizes leave."""
    tp: int = 1
    """Tensor-parallel size: ranks that shard each large matrix, and the sequence between matrices."""
    pp: int = 1
    """Number of pipeline stages."""
    ep: int = 1
    """Expert-parallel size: how many of the `dp` ranks divide a layer's experts."""
    zero: int = 0
    """ZeRO stage: 1 shards optimizer state, 2 also gradients, 3 also parameters."""
    copies: int = 1
    """With `zero`: replicas of the sharded state, each on adjacent ranks (hybrid sharding)."""
    schedule: str = "1f1b"
    """The pipeline schedule."""
    microbatch: int = 0
    """Samples that a rank computes at once. 0 (`auto`) is its whole part, or the size that a pipeline needs."""
    reproducible: bool = False
    """Bitwise identical results on any number of ranks."""
    seed: int = 0
    """Seed of initial weights, dropout and sample order."""
    cp: int = 1
    """Context-parallel size: ranks that divide each sequence, and all have the same weights."""
    precision: str = "auto"
    """`bf16` computes in bfloat16 with f32 master weights, and `fp8` also multiplies the layers' matrices in FP8.
    `auto` keeps the model's own dtypes."""
    recompute: bool = False
    """Activation checkpointing: each layer keeps only its inputs, and runs again in the backward pass."""
    offload: bool = False
    """With `zero`: keeps the optimizer state, and the shards of weights and gradients, in CPU memory."""

    def __post_init__(self) -> None:
        for name, minimum in _MINIMUM.items():
            number = getattr(self, name)
            if not isinstance(number, int) or isinstance(number, bool) or number < minimum:
                raise PlanError(f"{name} must be an integer of at least {minimum}, not {number!r}")
        if self.zero > 3:
            raise PlanError(f"zero must be 0, 1, 2 or 3, not {self.zero}")
        if self.schedule not in SCHEDULES:
            raise PlanError(f"schedule must be {' or '.join(SCHEDULES)}, not {self.schedule!r}")
        if self.copies > 1 and not self.zero:
            raise PlanError(f"copies={self.copies} needs zero=1, 2 or 3: without it every rank has a copy anyway")
        if self.precision not in PRECISIONS:
            raise PlanError(f"precision must be {' or '.join(PRECISIONS)}, not {self.precision!r}")
        if self.cp > 1 and self.tp > 1:
            raise PlanError(f"cp={self.cp} cannot be used with tp={self.tp}, which already divides the sequence")
        if self.offload and not self.zero:
            raise PlanError("offload needs zero=1, 2 or 3, because it moves the shards of the state to the CPU")
        if self.offload and (self.pp > 1 or self.reproducible):
            other = f"pp={self.pp}" if self.pp > 1 else "reproducible"
            raise PlanError(f"offload cannot be used with {other}, which sums gradients on the device; remove one")
        if self.dp:
            self._check_dp()

    @property
    def tensor_ranks(self) -> int:
        """The number of ranks that compute one microbatch's layers together: `tp` or `cp`."""
        return self.tp * self.cp

    @property
    def tensor_dim(self) -> str:
        """The mesh dimension of those ranks."""
        return "cp" if self.cp > 1 else "tp"

    @classmethod
    def parse(cls, text: str) -> "Plan":
        """Parses a plan. Omitted settings have their defaults."""
        values: dict[str, Any] = {}
        for word in text.replace(",", " ").split():
            name, equals, value = word.partition("=")
            if name == "fsdp" and not equals:
                name, value = "zero", "3"
            elif name not in _DEFAULTS:
                near = difflib.get_close_matches(name, _DEFAULTS, 1)
                hint = f"did you mean {near[0]}?" if near else f"the settings are {', '.join(_DEFAULTS)}"
                raise PlanError(f"{name} is not a plan setting: {hint}")
            elif not equals:
                if not isinstance(_DEFAULTS[name], bool):
                    raise PlanError(f"{name} needs a value: {name}=...")
                value = "1"
            if name in values:
                raise PlanError(f"{name} is set twice")
            values[name] = _value(name, value)
        return cls(**values)

    def __str__(self) -> str:
        """The plan in the form that `parse` reads: `dp` and every setting that is not the default."""
        words = [f"dp={self.dp or 'auto'}"]
        for name, default in _DEFAULTS.items():
            value = getattr(self, name)
            if name != "dp" and value != default:
                words.append(name if value is True else f"{name}={value}")
        return " ".join(words)

    def for_ranks(self, ranks: int) -> "Plan":
        """Returns this plan with `dp` resolved. Raises `PlanError` if it does not fit the number of ranks."""
        others = self.tensor_ranks * self.pp
        if self.dp and self.dp * others != ranks:
            raise PlanError(f"{self} needs {self.dp * others} ranks, but the job has {ranks}; use dp=auto")
        if ranks % others:
            name = " * ".join(name for name in ("tp", "cp", "pp") if getattr(self, name) > 1)
            raise PlanError(f"{name} = {others} does not divide the {ranks} ranks")
        return replace(self, dp=ranks // others)

    def _check_dp(self) -> None:
        for name in ("ep", "copies"):
            if self.dp % getattr(self, name):
                raise PlanError(f"{name}={getattr(self, name)} does not divide dp={self.dp}")


_MINIMUM = {"dp": 0, "tp": 1, "cp": 1, "pp": 1, "ep": 1, "zero": 0, "copies": 1, "microbatch": 0, "seed": 0}
_DEFAULTS: Mapping[str, Any] = {field.name: field.default for field in fields(Plan)}
_SWITCH = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}


def _value(name: str, text: str) -> Any:
    default = _DEFAULTS[name]
    if isinstance(default, bool):
        if text.lower() not in _SWITCH:
            raise PlanError(f"{name} must be on or off, not {text!r}")
        return _SWITCH[text.lower()]
    if isinstance(default, str):
        return text.lower()
    if text == "auto" and default == 0 and name in ("dp", "microbatch"):
        return 0
    try:
        return int(text)
    except ValueError:
        raise PlanError(f"{name} must be an integer, not {text!r}") from None
