"""The numbers and small tensors that a model keeps in plain attributes and changes in `forward`, as a call counter."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from .ddp import inner

__all__ = ["ModelState", "Values"]

_MAX_ELEMENTS = 1 << 16
# So many calls ahead, a warm-up has ended and a moving average is far off.
_FAR = 1_000_003

Values = dict[tuple[nn.Module, str], Any]


class ModelState:
    """Finds the attributes that would differ from one process, because a rank or microbatch changes them on its own."""

    def __init__(self, parts: Sequence[nn.Module]) -> None:
        self._parts = parts
        self._counters: set[tuple[nn.Module, str]] = set()

    def begin(self, given: Values) -> Values:
        """Prepares a trial pass, after which the caller restores the attributes. Returns their values."""
        values = self._values() | given
        _assign(values)
        return values

    def changes(self, before: Values) -> Values:
        now = self._values()
        return {slot: now[slot] for slot in before if slot in now and not _is_same(before[slot], now[slot])}

    def suspects(self, passes: Sequence[Values], second: Values, microbatched: bool, rewinds: bool) -> Values:
        """Returns the attributes that would differ, with values that show whether the result depends on them.

        passes   the changes of a few samples and of their halves
        second   the changes of another call after the first of these, in which a cache stays as it is
        rewinds  whether `rewinding` can make each microbatch begin with the counts of its step
        """
        whole, *halves = passes
        running = [slot for slot in whole if slot in second and _shape(whole[slot]) == _shape(second[slot])]
        counters = {slot for slot in running if all(_is_same(whole[slot], half.get(slot)) for half in halves)}
        self._counters |= counters if rewinds else set()
        wrong = (slot for slot in running if slot not in counters or (microbatched and not rewinds))
        return {slot: whole[slot] + _FAR * (second[slot] - whole[slot]) for slot in wrong}

    def rewinding(self, begin: Callable[..., None]) -> Callable[..., None]:
        """Extends the function that begins a microbatch, so that a step counts as one call, as in one process."""
        counts = {(module, key): _copy(vars(module)[key]) for module, key in self._counters}

        def rewind(*args: Any) -> None:
            _assign(counts)
            begin(*args)

        return rewind if counts else begin

    def _values(self) -> Values:
        return {
            (module, key): value
            for part in self._parts
            for module in inner(part).modules()
            for key, value in vars(module).items()
            if type(value) in (int, float) or _is_small_tensor(value)
        }


def _is_small_tensor(value: Any) -> bool:
    is_plain = type(value) is torch.Tensor and value.layout == torch.strided and not value.is_meta
    return is_plain and not value.requires_grad and value.dtype != torch.bool and value.numel() <= _MAX_ELEMENTS


def _shape(value: Any) -> Any:
    return getattr(value, "shape", ())


def _is_same(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return one.device == other.device and torch.equal(one.nan_to_num(), other.nan_to_num())
    return other is not None and _shape(one) == _shape(other) and bool(one is other or one == other)


def _copy(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value


def _assign(values: Values) -> None:
    """The model may change a tensor in place."""
    for (module, key), value in values.items():
        vars(module)[key] = _copy(value)
