"""The wrapping of other modules' functions, such that neither the program nor torch.compile behaves differently."""

from __future__ import annotations

import builtins
import functools
import sys
from collections.abc import Callable
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from torch.compiler import is_dynamo_compiling

from .probe import probe
from .trainer import Trainer

FAILED = object()
_COMPILER = "torch._dynamo.eval_frame"
_WRAPPER_GLOBALS = {"__builtins__": builtins, "is_dynamo_compiling": is_dynamo_compiling}


class Hook:
    """An observer of the calls of a function. An exception in its methods turns the probe off."""

    probe, failed = probe, FAILED

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Runs before the call. Returns a token for `end`, or None if `end` need not run."""
        return True

    def end(self, trainer: Trainer, token: Any, args: tuple[Any, ...], result: Any) -> None:
        """Runs after the call. `result` is FAILED if it raised."""

    def __reduce__(self) -> tuple[Any, ...]:
        """cloudpickle copies a class of `__main__` with its wrapped methods. The copy has no hook."""
        return bool, ()


def wrap(original: Callable[..., Any], hook: Hook) -> Any:
    def observed(*args: Any, **kwargs: Any) -> Any:
        # The compiler traces only this branch, so its graph is that of the original.
        if is_dynamo_compiling() or not hook:
            return original(*args, **kwargs)
        probe = hook.probe
        trainer, token, result = probe.trainer, None, hook.failed
        if trainer is not None:
            try:
                token = hook.begin(trainer, args, kwargs)
            except Exception as error:  # noqa: BLE001 - the program must run without the probe
                probe.fail(error)
        try:
            result = original(*args, **kwargs)
            return result
        except BaseException as error:
            # Since Python 3.11, this removes the wrapper from the traceback.
            if error.__traceback__:
                error.__traceback__ = error.__traceback__.tb_next
            raise
        finally:
            # The probe may be off by now, or this may be a forked process.
            if token is not None and trainer is not None and trainer is probe.trainer:
                try:
                    hook.end(trainer, token, args, result)
                except Exception as error:  # noqa: BLE001 - the program must run without the probe
                    probe.fail(error)

    # Without this module's globals, a pickled copy also loads outside a job.
    wrapper: Any = FunctionType(observed.__code__, _WRAPPER_GLOBALS, closure=observed.__closure__)
    functools.update_wrapper(wrapper, original)
    wrapper.firefly_hook = hook
    return wrapper


def is_wrapped(function: Any) -> bool:
    return bool(getattr(function, "firefly_hook", False))


class _NativeMethod:
    """A wrapped method of a C++ class. Python subclasses get the original.

    pybind11 takes any Python function for an override of the virtual method, and would call it in an endless loop.
    """

    def __init__(self, owner: type, original: Any, hook: Hook) -> None:
        self._owner, self._original = owner, original
        self._observed = wrap(original.__get__(None, owner), hook)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if type(instance) is self._owner:
            return MethodType(self._observed, instance)
        return self._original.__get__(instance, owner)


def _patch(module: ModuleType, path: str, hook: Hook, wrappers: dict[int, Any]) -> None:
    """A name that this version of the module lacks is skipped."""
    class_name, _, name = path.rpartition(".")
    owner: Any = vars(module).get(class_name) if class_name else module
    original = vars(owner).get(name) if owner else None
    if type(original).__name__ == "instancemethod":
        setattr(owner, name, _NativeMethod(owner, original, hook))
    elif callable(original) and not is_wrapped(original):
        if class_name and not isinstance(original, FunctionType):
            return
        # A function with two names keeps one identity, which pickle requires.
        if id(original) not in wrappers:
            wrappers[id(original)] = wrap(original, hook)
        setattr(owner, name, wrappers[id(original)])


def install(hooks: dict[str, dict[str, Hook]], watcher: Any) -> None:
    """Patches each module of `hooks`, now or after its import."""
    wrappers: dict[int, Any] = {}

    def on_import(module: ModuleType) -> None:
        try:
            for path, hook in hooks.get(module.__name__, {}).items():
                _patch(module, path, hook, wrappers)
            if module.__name__ == _COMPILER:
                own = [loaded for name, loaded in list(sys.modules.items()) if name.startswith(f"{__package__}.")]
                hide_from_compiler(type(watcher), *own)
        except Exception as error:  # noqa: BLE001 - the program must run without the probe
            probe.fail(error)

    watcher.names.update(hooks, [_COMPILER])
    watcher.on_import = on_import
    for name in (*hooks, _COMPILER):
        if sys.modules.get(name):
            on_import(sys.modules[name])


def hide_from_compiler(*namespaces: Any) -> None:
    """After a graph break, torch.compile compiles every Python function that is called, unless it is marked."""
    skip_code = getattr(sys.modules.get(_COMPILER), "skip_code", None)
    if skip_code is None:
        return

    def hide(item: Any, module: str) -> None:
        if isinstance(item, CodeType):
            skip_code(item)
            children = item.co_consts
        elif isinstance(item, (FunctionType, type)) and item.__module__ == module:
            children = (item.__code__,) if isinstance(item, FunctionType) else tuple(vars(item).values())
        else:
            return
        for child in children:
            hide(child, module)

    for namespace in namespaces:
        module = namespace.__module__ if isinstance(namespace, type) else namespace.__name__
        for item in list(vars(namespace).values()):
            hide(item, module)
