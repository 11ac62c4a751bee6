"""Methods other than `forward` that compute with a sharded model's parameters."""

from collections.abc import Callable, Sequence
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import nn

from .plan import PlanError

__all__ = ["only_for", "pending_call", "route_methods", "wrap_method"]


def wrap_method(module: nn.Module, name: str, wrapper: Callable[..., Any], *bound: Any) -> None:
    """Replaces a method with `wrapper(*bound, method, ...)`.

    A closure would make a deep copy of the module, such as an `AveragedModel`, compute with the original's weights."""
    method = getattr(module, name)
    setattr(module, name, update_wrapper(partial(wrapper, *bound, method), method))


def only_for(module: nn.Module, hook: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a hook that a deep copy of `module` neither copies nor runs."""
    return torch.compiler.disable(lambda called, *args: hook(called, *args) if called is module else None)


def route_methods(model: nn.Module, names: Sequence[str]) -> None:
    """Makes the methods `names` and `forward_*` run inside `model.__call__`, whose hooks gather the parameters."""
    for name in names:
        if not callable(getattr(model, name, None)):
            raise PlanError(f"methods: {type(model).__name__} has no method {name!r}")
    usual = [name for name in dir(type(model)) if name.startswith("forward_") and callable(getattr(model, name))]
    if names or usual:
        router = vars(model)["_router"] = _Router(model)
        for name in {*names, *usual}:
            wrap_method(model, name, router.call)


def pending_call(model: nn.Module) -> Callable[..., Any]:
    """For a pre-hook: returns a function that makes the same call as the one that is about to run."""
    router = vars(model).get("_router")
    method = router and router._requested

    def call(*args: Any, **kwargs: Any) -> Any:
        pending = router and router._requested
        try:
            if router:
                router._requested = method
            return model(*args, **kwargs)
        finally:
            if router:
                router._requested = pending

    return call


class _Router:
    """Replaces a model's `forward` with a function that calls either it or a requested method."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._inside = model, False
        self._requested: Callable[..., Any] | None = None
        wrap_method(model, "forward", self._dispatch)

    def _dispatch(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        method, self._requested = self._requested or forward, None
        outer, self._inside = self._inside, True
        try:
            return method(*args, **kwargs)
        finally:
            self._inside = outer

    def call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._inside:
            return method(*args, **kwargs)
        self._requested = method
        return self._model(*args, **kwargs)
