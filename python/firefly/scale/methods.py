"""Methods other than `forward` that compute with a sharded model's parameters."""

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from torch import nn

from .plan import PlanError

__all__ = ["pending_call", "route_methods"]


def route_methods(model: nn.Module, names: Sequence[str]) -> None:
    """Makes the methods `names` and `forward_*` run inside `model.__call__`, whose hooks gather the parameters."""
    for name in names:
        if not callable(getattr(model, name, None)):
            raise PlanError(f"methods: {type(model).__name__} has no method {name!r}")
    usual = [name for name in dir(type(model)) if name.startswith("forward_") and callable(getattr(model, name))]
    if names or usual:
        router = vars(model)["_router"] = _Router(model)
        for name in {*names, *usual}:
            setattr(model, name, router.routed(getattr(model, name)))


def pending_call(model: nn.Module) -> Callable[..., Any]:
    """For a pre-hook: returns a function that makes the same call as the one that is about to run."""
    router = vars(model).get("_router")
    method = router and router._requested

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return model(*args, **kwargs)
        finally:
            if router:
                router._requested = method

    return call


class _Router:
    """Replaces a model's `forward` with a function that calls either it or a requested method."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._inside = model, False
        self._requested: Callable[..., Any] | None = None
        forward = model.forward

        @wraps(forward)
        def dispatch(*args: Any, **kwargs: Any) -> Any:
            method, self._requested = self._requested or forward, None
            outer, self._inside = self._inside, True
            try:
                return method(*args, **kwargs)
            finally:
                self._inside = outer

        model.forward = dispatch  # type: ignore[method-assign]

    def routed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._inside:
                return method(*args, **kwargs)
            self._requested = method
            return self._model(*args, **kwargs)

        return call
