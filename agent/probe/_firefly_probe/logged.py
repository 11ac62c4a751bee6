"""The hooks that read the scalars which a program logs through Transformers, Lightning or TensorBoard's writer."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor

from .patching import Hook
from .trainer import Trainer


class _TrainerLog(Hook):
    """A trainer passes its values on to TensorBoard under other names. Those copies are left out."""

    def values(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        raise NotImplementedError

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not trainer.has_charts():
            return None
        trainer.log(self.values(trainer, args, kwargs))
        trainer.scalars.is_muted = True
        return True

    def end(self, trainer: Trainer, token: Any, args: tuple[Any, ...], result: Any) -> None:
        trainer.scalars.is_muted = False


class Transformers(_TrainerLog):
    def values(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        logs = args[4] if len(args) > 4 else kwargs.get("logs", {})
        return {name: logs[name] for name in logs if not str(name).endswith(("_runtime", "_per_second", "total_flos"))}


class Lightning(_TrainerLog):
    def values(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        def number(value: Any) -> Any:
            # With a logger, Lightning itself waits for the device in this call.
            is_readable = type(value) is Tensor and value.numel() == 1 and (value.is_cpu or args[0].trainer.loggers)
            return value.item() if is_readable else value

        return {name: number(value) for name, value in (args[1] if len(args) > 1 else kwargs["metrics"]).items()}


class TensorBoard(Hook):
    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not trainer.has_charts() or len(args) < 2:
            return
        caller = sys._getframe(2)
        step = args[2] if len(args) > 2 else kwargs.get("global_step")
        for value in getattr(args[1], "value", ()):
            if value.WhichOneof("value") == "simple_value":
                numbers = [value.simple_value]
            elif value.metadata.plugin_data.plugin_name == "scalars":
                numbers = [*value.tensor.float_val, *value.tensor.double_val]
            else:
                continue
            # `add_scalars` writes several series under one tag, each through a writer of its own. `add_hparams`
            # repeats tags through one.
            if caller.f_code.co_name == "add_scalars":
                name = f"{value.tag}/{caller.f_locals.get('tag')}"
            elif caller.f_back and caller.f_back.f_code.co_name == "add_hparams":
                name = value.tag
            else:
                name = trainer.scalars.series_name(str(args[0].get_logdir()), value.tag)
            for number in numbers:
                trainer.log({name: number}, step if type(step) is int and 0 <= step < sys.maxsize else 0)
