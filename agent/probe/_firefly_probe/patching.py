"""The wrapping of other modules' functions, such that neither the program nor torch.compile behaves differently."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from torch.compiler import is_dynamo_compiling

from .probe import probe
from .trainer import Trainer

FAILED = object()
_COMPILER = "torch._dynamo.eval_frame"
# `warnings` and `logging` skip the frames of files with these words, so they still name the real caller.
_FILE_SUFFIX = " <firefly probe, hidden like importlib._bootstrap>"
_wrapper_codes: dict[tuple[str, type], CodeType] = {}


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
    is_compiling = is_dynamo_compiling

    def observed(*args: Any, **kwargs: Any) -> Any:
        # The compiler traces only this branch, so its graph is that of the original.
        if is_compiling() or not hook:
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

    # The compiler judges a function by the start of its file name, and programs inspect their callers' globals.
    # Without this module's globals, a pickled copy also loads outside a job.
    model: Any = original if isinstance(original, FunctionType) else is_dynamo_compiling
    file = model.__code__.co_filename + _FILE_SUFFIX
    code = _wrapper_codes.setdefault((file, type(hook)), observed.__code__.replace(co_filename=file))
    getattr(sys.modules.get(_COMPILER), "skip_code", id)(code)
    wrapper: Any = FunctionType(code, model.__globals__, closure=observed.__closure__)
    functools.update_wrapper(wrapper, original)
    if model is original and not hasattr(original, "__wrapped__"):
        # `getfullargspec` does not follow `__wrapped__`. Lazy annotations may fail to evaluate.
        with suppress(NameError):
            wrapper.__signature__ = inspect.signature(original)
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
            # The compiler would give up the whole frame at `MethodType`.
            return (functools.partial if is_dynamo_compiling() else MethodType)(self._observed, instance)
        return self._original.__get__(instance, owner)


def _patch(module: ModuleType, path: str, hook: Hook) -> None:
    """A name that this version of the module lacks is skipped."""
    class_name, _, name = path.rpartition(".")
    owner: Any = vars(module).get(class_name) if class_name else module
    original = vars(owner).get(name) if owner else None
    if isinstance(owner, FunctionType):
        # The function inside a decorator. The public one stays the same object.
        for variable, cell in zip(owner.__code__.co_freevars, owner.__closure__ or ()):
            if variable == name:
                cell.cell_contents = wrap(cell.cell_contents, hook)
    elif type(original).__name__ == "instancemethod":
        setattr(owner, name, _NativeMethod(owner, original, hook))
    elif callable(original) and not is_wrapped(original):
        if class_name and not isinstance(original, FunctionType):
            return
        setattr(owner, name, wrap(original, hook))


def install(hooks: dict[str, dict[str, Hook]], watcher: Any) -> None:
    """Patches each module of `hooks`, now or after its import."""

    def on_import(module: ModuleType) -> None:
        try:
            for path, hook in hooks.get(module.__name__, {}).items():
                _patch(module, path, hook)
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

    for code in _wrapper_codes.values():
        skip_code(code)
    for namespace in namespaces:
        module = namespace.__module__ if isinstance(namespace, type) else namespace.__name__
        for item in list(vars(namespace).values()):
            hide(item, module)
