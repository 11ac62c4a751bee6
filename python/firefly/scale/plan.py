"""How a model is spread over ranks: a plan is a value, read from a text such as `dp=auto tp=2 zero=3`.

Needs neither torch nor a process group. docs/scale.md has the table of settings.
"""

import difflib
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

__all__ = ["SCHEDULES", "Plan", "PlanError"]

SCHEDULES = ("gpipe", "1f1b", "interleaved", "zero-bubble")


class PlanError(ValueError):
    """A plan that fits itself, the ranks or the model not; the text begins with the setting that is to blame."""


@dataclass(frozen=True)
class Plan:
    """Sizes multiply to the number of ranks. Ranks that differ in `tp` alone are neighbours, those of `pp` far apart."""

    dp: int = 0
    """Ranks that work on other samples; 0, in text `auto`, is what the other sizes leave."""
    tp: int = 1
    """Ranks that share each large matrix, and the sequence between them."""
    pp: int = 1
    """Stages, one after the other, that the layers are cut into."""
    ep: int = 1
    """Of the `dp` ranks, how many share the experts of a layer."""
    zero: int = 0
    """What the `dp` ranks share instead of each having all: 1 optimizer states, 2 gradients too, 3 parameters too."""
    copies: int = 1
    """With `zero`: copies of the shared state, each on neighbouring ranks (`copies=2` on two nodes: one on each)."""
    schedule: str = "1f1b"
    """The order of a pipeline's work."""
    microbatch: int = 0
    """Samples that a rank computes at once; 0, in text `auto`, is all of its part, or what the pipeline needs."""
    reproducible: bool = False
    """The same bits on any number of ranks."""
    seed: int = 0
    """Of initial weights, dropout and the order of samples."""

    def __post_init__(self) -> None:
        for name, least in _LEAST.items():
            number = getattr(self, name)
            if not isinstance(number, int) or isinstance(number, bool) or number < least:
                raise PlanError(f"{name} must be an integer of at least {least}, not {number!r}")
        if self.zero > 3:
            raise PlanError(f"zero must be 0, 1, 2 or 3, not {self.zero}")
        if self.schedule not in SCHEDULES:
            raise PlanError(f"schedule must be {' or '.join(SCHEDULES)}, not {self.schedule!r}")
        if self.copies > 1 and not self.zero:
            raise PlanError(f"copies={self.copies} needs zero=1, 2 or 3: without it every rank has a copy anyway")
        if self.dp:
            self._check_dp()

    @classmethod
    def parse(cls, text: str) -> "Plan":
        """The plan that `text` says; settings that it leaves out have their defaults."""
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
        """What `parse` reads: the data-parallel size, and what is not the default."""
        words = [f"dp={self.dp or 'auto'}"]
        for name, default in _DEFAULTS.items():
            value = getattr(self, name)
            if name != "dp" and value != default:
                words.append(name if value is True else f"{name}={value}")
        return " ".join(words)

    def for_ranks(self, ranks: int) -> "Plan":
        """This plan with `dp` known, or an error where it does not fit so many ranks."""
        others = self.tp * self.pp
        if self.dp and self.dp * others != ranks:
            raise PlanError(f"{self} needs {self.dp * others} ranks, but the job has {ranks}; use dp=auto")
        if ranks % others:
            name = "tp" if self.pp == 1 else "pp" if self.tp == 1 else "tp * pp"
            raise PlanError(f"{name} = {others} does not divide the {ranks} ranks")
        return replace(self, dp=ranks // others)

    def _check_dp(self) -> None:
        for name in ("ep", "copies"):
            if self.dp % getattr(self, name):
                raise PlanError(f"{name}={getattr(self, name)} does not divide dp={self.dp}")


_LEAST = {"dp": 0, "tp": 1, "pp": 1, "ep": 1, "zero": 0, "copies": 1, "microbatch": 0, "seed": 0}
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
