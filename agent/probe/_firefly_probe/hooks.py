"""The functions of torch and of trainers that the probe observes, and what their calls mean."""

from __future__ import annotations

import io
import sys
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch._C import _has_torch_function

from . import jit_checkpoint, lightning_signals, logged
from .patching import FAILED, Hook, is_wrapped, wrap
from .probe import probe
from .sample import CHECKPOINT, COLLECTIVE, COMPILATION, DATA, NO_PHASE, RESTORE
from .trainer import Trainer

if TYPE_CHECKING:
    Args = tuple[Any, ...]
    Keywords = dict[str, Any]

# The IDs of other hooks are not negative.
_HOOK_KEY = -1
_queue_callback = torch.autograd.Variable._execution_engine.queue_callback


class Progress(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.note_progress()


class Phase(Hook):
    """A call that is one phase. Its success is progress."""

    def __init__(self, phase: int) -> None:
        self._phase = phase

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        return trainer.enter(self._phase)

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.leave(token, result is not FAILED)


class Batch(Phase):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        previous = trainer.begin_batch()
        # A batch that a prefetching thread requests is progress, but not a wait.
        if previous is None:
            trainer.note_progress()
        return previous


# Steps


class NewOptimizer(Hook):
    """Wraps `step` of the optimizer's class. torch's own step hooks would be traced into compiled code."""

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        kind = type(args[0])
        if result is not FAILED and not is_wrapped(kind.step):
            step = wrap(kind.step, Update())
            # Programs use this attribute to bypass torch's wrapper.
            step.__wrapped__ = getattr(kind.step, "__wrapped__", kind.step)
            kind.step = step
        trainer.note_new_optimizer(args[0])


class Update(Hook):
    """An optimizer's step. Only the outermost counts, because an optimizer may call others."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if trainer.optimizer_depth or not args or trainer.phase == COMPILATION:
            return None
        if not trainer.backward_depth:
            trainer.note_computation()
        if not trainer.workload:
            self.inspect(trainer, args[0])
        trainer.optimizer_depth = 1
        return True

    def inspect(self, trainer: Trainer, optimizer: Any) -> None:
        trainer.inspect_optimizer(optimizer)

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.optimizer_depth = 0
        if result is not FAILED:
            trainer.note_update(args[0])


class DeepSpeedUpdate(Update):
    """ZeRO calls the optimizer once per group of parameters, and not at all after an overflow."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        scale = getattr(args[0].optimizer, "loss_scale", 1) if args[0].fp16_enabled() else None
        if isinstance(scale, (int, float)) and scale > 0:
            trainer.sample.loss_scale, trainer.sample.is_scaled = scale, True
        return super().begin(trainer, args, kwargs) and (args[0].skipped_steps,)

    def inspect(self, trainer: Trainer, optimizer: Any) -> None:
        trainer.resumed_step = _count(optimizer.global_steps)
        trainer.inspect_optimizer(optimizer.optimizer)

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.optimizer_depth = 0
        if result is not FAILED:
            trainer.note_update(args[0], is_skipped=args[0].skipped_steps > token[0])


class StateInitialization(Hook):
    """torch.distributed.checkpoint creates an optimizer's state with a step that changes no parameter."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        depth, trainer.optimizer_depth = trainer.optimizer_depth, 1
        return depth

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.optimizer_depth = token


class ScaledUpdate(Hook):
    """A GradScaler does not call the optimizer after an overflow."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        return None if trainer.optimizer_depth or len(args) < 2 else trainer.updates

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        if result is not FAILED and trainer.updates == token:
            trainer.note_computation()
            if not trainer.workload:
                trainer.inspect_optimizer(args[1])
            # Accelerate's wrapper must have the identity of the optimizer that it calls in other steps.
            trainer.note_update(getattr(args[1], "optimizer", args[1]), is_skipped=True)


class ScaledLoss(Hook):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if len(args) > 1 and args[0].is_enabled():
            trainer.add_loss(args[1])
            trainer.sample.is_scaled = True


class GradientNorm(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        norm = args[2] if result is None and len(args) > 2 else result
        trainer.sample.norm = trainer.read(norm)


class Reduction(Hook):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        trainer.is_reducing = True


class Backward(Hook):
    """A backward pass, and DDP's wait at its end.

    DDP waits in C++, in a callback that it queues when the last gradient is ready. Callbacks run in order. So one that
    is queued at the start of the pass runs after all computation and before that wait.
    """

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if trainer.phase == COMPILATION or not kwargs.get("accumulate_grad") or not args:
            return None
        if not trainer.backward_depth:
            trainer.note_computation()
            if not trainer.updates:
                trainer.count_compiled_update()
            if not trainer.sample.is_scaled:
                for root in args[0]:
                    trainer.add_loss(root)
        # With reentrant activation checkpointing, the last gradient may be in a nested pass.
        wait = _ReducerWait(trainer, args[0]) if trainer.is_reducing and not _has_compiled_autograd() else False
        trainer.backward_depth += 1
        return wait

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.backward_depth -= 1
        if token:
            token.end()
        if not trainer.backward_depth and result is not FAILED:
            trainer.end_backward()


class _ReducerWait:
    def __init__(self, trainer: Trainer, roots: Any) -> None:
        self._trainer = trainer
        self._previous: int | None = None
        self._hooks = _gradient_hooks(roots)
        self._hooks[_HOOK_KEY] = self._queue

    def _queue(self, gradient: Any) -> None:
        _queue_callback(self._begin)

    def _begin(self) -> None:
        try:
            self._previous = self._trainer.enter(COLLECTIVE)
        except Exception as error:  # noqa: BLE001 - the backward pass must continue
            probe.fail(error)

    def end(self) -> None:
        self._trainer.leave(self._previous)
        self._hooks.pop(_HOOK_KEY, None)


class _Hooks(dict):  # type: ignore[type-arg]
    """Cheaper than torch's `OrderedDict`. Unlike a plain `dict`, it allows the weak reference of a hook's handle."""

    __slots__ = ("__weakref__",)


def _gradient_hooks(roots: Any) -> Any:
    """The hooks of a root. The handle of `Tensor.register_hook` would shift the IDs in the program's pickles."""
    if _has_torch_function(roots):
        with torch._C.DisableTorchFunction():
            return _gradient_hooks(roots)
    for root in roots:
        if isinstance(root, Tensor) and (node := root.grad_fn):
            hooks = root._backward_hooks
            if hooks is None:
                hooks = root._backward_hooks = _Hooks()
                node._register_hook_dict(root)  # type: ignore[attr-defined]
            return hooks
    return {}


def _has_compiled_autograd() -> bool:
    """It would trace the probe's hook into its graph."""
    return bool(getattr(sys.modules.get("torch._dynamo.compiled_autograd"), "compiled_autograd_enabled", False))


class Evaluation(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        if args and isinstance(args[0], torch.nn.Module):
            trainer.begin_evaluation(args[0])


class DeepSpeedEvaluation(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.begin_evaluation(args[0].module)


class CompilationStart(Hook):
    """The compiler's list of callbacks is not used, because `torch.compiler.reset` clears it."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        trainer.has_compiled = True
        trainer.compilations.append(trainer.enter(COMPILATION))


class CompilationEnd(Hook):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if trainer.compilations:
            trainer.leave(trainer.compilations.pop(), is_progress=True)


# Collectives


class DefaultGroup(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        if result is not FAILED and args and args[0] is not None:
            trainer.note_group(args[0].rank(), args[0].size())


class Collective(Phase):
    """A backend may complete a synchronous collective within the call, and return nothing to wait for."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        device = trainer.device
        if device and not device.has_side_collectives and trainer.is_training_thread():
            device.has_side_collectives = not device.is_on_training_stream()
        return None if getattr(kwargs.get("opts", args[-1]), "asyncOp", False) else trainer.enter(COLLECTIVE)


class Message(Hook):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        trainer.note_message(args[0].rank())


class StreamWait(Phase):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        device = trainer.device
        if device and device.has_side_collectives and args[0] == device.stream:
            return trainer.enter(COLLECTIVE)
        return None


# Checkpoints


class Save(Hook):
    """A checkpoint that is complete when the call returns. A background thread may write it."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        previous = trainer.enter(CHECKPOINT)
        # Within another phase, the file is a part of a checkpoint, or a cache of the compiler.
        if previous is None and trainer.is_training_thread():
            return None
        return previous, trainer.steps

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        trainer.leave(token[0])
        if result is not FAILED:
            trainer.note_checkpoint(token[1])


class ArchiveStart(Hook):
    """The start of `torch.save`, which itself stays the same object."""

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        # A data set may cache its samples in files, and tensors are pickled through a buffer.
        is_save = sys._getframe(2).f_code.co_name == "save" and result is not FAILED
        if is_save and trainer.phase != DATA and not isinstance(args[0], io.BytesIO):
            result.firefly_token = _SAVE.begin(trainer, args, {})


class ArchiveEnd(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        if token := getattr(args[0], "firefly_token", None):
            _SAVE.end(trainer, token, args, FAILED if args[1] else result)


class Restore(Phase):
    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        trainer.has_restored = True
        return trainer.enter(RESTORE)

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        super().end(trainer, token, args, result)
        trainer.note_setup()


class FileLoad(Restore):
    """Once training has begun, a program loads files of tensors as data."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if trainer.phase != NO_PHASE or not trainer.is_training_thread():
            return None
        return trainer.enter(DATA) if trainer.steps else super().begin(trainer, args, kwargs)


class TransformersStart(Hook):
    """A trainer's own step number includes skipped steps, and exists for every optimizer."""

    def begin(self, trainer: Trainer, args: Args, kwargs: Keywords) -> Any:
        if not trainer.steps and len(args) > 2:
            trainer.resumed_step = _count(getattr(args[2], "global_step", None))


class LightningRestore(Hook):
    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        # With several optimizers, `global_step` counts the updates of each.
        if not trainer.steps and len(args[0].trainer.optimizers) == 1:
            trainer.resumed_step = _count(args[0].trainer.global_step)


class ChildProcess(Hook):
    """`multiprocessing` runs neither the excepthook nor exit handlers."""

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        error = sys.exc_info()[1] if result is FAILED else None
        # torch's `spawn` catches the exception, and exits.
        probe.record_failure(error.__context__ if isinstance(error, SystemExit) and error.code else error)
        probe.finish()


class CaughtException(Hook):
    """Hydra prints the exception of a run without its rank, and exits."""

    def end(self, trainer: Trainer, token: Any, args: Args, result: Any) -> None:
        if result is FAILED:
            probe.record_failure(sys.exc_info()[1])


def _count(value: Any) -> int | None:
    return value if isinstance(value, int) and 0 <= value < sys.maxsize else None


_COLLECTIVES = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier", "monitored_barrier", "_end_coalescing"),
    *("allgather", "allgather_coalesced", "allgather_into_tensor_coalesced", "_allgather_base", "all_gather_single"),
    *("all_gather_single_coalesced", "gather", "gather_into_tensor", "gather_single", "scatter", "reduce_scatter"),
    *("_reduce_scatter_base", "reduce_scatter_single", "reduce_scatter_single_coalesced"),
    *("reduce_scatter_tensor_coalesced", "alltoall", "alltoall_base", "all_to_all_single"),
)
_CLIP = "_clip_grads_with_norm_" if hasattr(torch.nn.utils, "clip_grads_with_norm_") else "clip_grad_norm_"
_WAIT, _SAVE, _RESTORE = Phase(COLLECTIVE), Save(), Restore(RESTORE)

# Internal functions are preferred: programs and the compiler compare public ones by identity, and import them early.
HOOKS: dict[str, dict[str, Hook]] = {
    "torch.serialization": {
        "_open_zipfile_writer": ArchiveStart(),
        "_open_zipfile_writer_file.__exit__": ArchiveEnd(),
        "_open_zipfile_writer_buffer.__exit__": ArchiveEnd(),
        "_load": FileLoad(RESTORE),
    },
    "torch.autograd": {"_engine_run_backward": Backward()},
    "torch.optim.optimizer": {"Optimizer._patch_step_function": NewOptimizer(), "Optimizer.load_state_dict": _RESTORE},
    "torch.amp.grad_scaler": {"GradScaler.scale": ScaledLoss(), "GradScaler._maybe_opt_step": ScaledUpdate()},
    "torch.nn.utils.clip_grad": {f"{_CLIP}.func": GradientNorm()},
    "torch.nn.modules.module": {"Module.eval": Evaluation()},
    "torch.utils.data.dataloader": {"DataLoader.__iter__": Batch(DATA), "_BaseDataLoaderIter.__next__": Batch(DATA)},
    "torch.cuda.streams": {"Stream.wait_event": StreamWait(COLLECTIVE)},
    "torch.cuda.graphs": {"CUDAGraph.replay": Progress()},
    "torch._dynamo.callback": {
        "CompilationCallbackHandler.run_start_callbacks": CompilationStart(),
        "CompilationCallbackHandler.run_end_callbacks": CompilationEnd(),
    },
    "torch.distributed": {
        **{f"ProcessGroup.{name}": Collective(COLLECTIVE) for name in _COLLECTIVES},
        **{f"ProcessGroup.{name}": Message() for name in ("send", "recv")},
        "Work.wait": _WAIT,
        "Reducer.prepare_for_backward": Reduction(),
        "_broadcast_coalesced": _WAIT,
    },
    "torch.distributed.distributed_c10d": {"_update_default_pg": DefaultGroup()},
    "torch.distributed._functional_collectives": {
        "AsyncCollectiveTensor.trigger_wait": _WAIT,
        "AsyncCollectiveTensor.wait": _WAIT,
    },
    "torch.distributed.checkpoint.state_dict": {"_init_optim_state": StateInitialization()},
    "torch.distributed.checkpoint.state_dict_saver": {"_save_state_dict": _SAVE, "async_save": Phase(CHECKPOINT)},
    "torch.distributed.checkpoint.state_dict_loader": {"_load_state_dict": _RESTORE},
    "multiprocessing.process": {"BaseProcess.run": ChildProcess()},
    "hydra._internal.hydra": {"Hydra.run": CaughtException()},
    "safetensors.torch": {"save_file": _SAVE, "load_file": FileLoad(RESTORE)},
    "firefly.checkpoint.checkpoints": {"Checkpoints.save": Phase(CHECKPOINT), "Checkpoints.load": _RESTORE},
    "transformers.trainer": {"Trainer._save_checkpoint": _SAVE},
    "transformers.trainer_callback": {
        "CallbackHandler.on_train_begin": TransformersStart(),
        "CallbackHandler.on_log": logged.Transformers(),
    },
    "transformers.modeling_utils": {"PreTrainedModel.eval": Evaluation()},
    "torch.utils.tensorboard.writer": {"FileWriter.add_summary": logged.TensorBoard()},
    "tensorboardX.writer": {"FileWriter.add_summary": logged.TensorBoard()},
    "transformers.trainer_jit_checkpoint": {
        "CheckpointManager._sigterm_handler": jit_checkpoint.Signal(),
        "JITCheckpointCallback.on_step_end": jit_checkpoint.StepEnd(),
    },
    "deepspeed.runtime.engine": {
        "DeepSpeedEngine._take_model_step": DeepSpeedUpdate(),
        "DeepSpeedEngine.eval": DeepSpeedEvaluation(),
        "DeepSpeedEngine.save_checkpoint": _SAVE,
        "DeepSpeedEngine.load_checkpoint": _RESTORE,
    },
}
for _package in ("lightning.pytorch", "pytorch_lightning"):
    HOOKS[f"{_package}.trainer.trainer"] = {"Trainer.save_checkpoint": _SAVE}
    HOOKS[f"{_package}.trainer.connectors.checkpoint_connector"] = {
        "_CheckpointConnector.restore_loops": LightningRestore()
    }
    HOOKS[f"{_package}.trainer.connectors.logger_connector.logger_connector"] = {
        "_LoggerConnector.log_metrics": logged.Lightning()
    }
    HOOKS[f"{_package}.trainer.connectors.signal_connector"] = {
        "_SignalConnector.register_signal_handlers": lightning_signals.Registration(),
        "_SignalConnector.teardown": lightning_signals.Teardown(),
    }
    for _loop, _method in lightning_signals.BATCH_ENDS.items():
        HOOKS[f"{_package}.loops.{_loop}"] = {_method: lightning_signals.BatchEnd()}
