"""Delays Lightning's signal handlers until all ranks are between two batches.

The handlers run collectives. A rank that enters one in its forward pass would wait forever for a rank that is in DDP's
backward pass. Here the ranks meet through the process group's store. Nothing is sent before the signal.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import time
from functools import partial
from itertools import count
from typing import Any

from .patching import Hook
from .probe import probe
from .threads import start_new_thread
from .trainer import Trainer

BATCH_ENDS = {
    "training_epoch_loop": "_TrainingEpochLoop.on_advance_end",
    "fit_loop": "_FitLoop.advance",
    "evaluation_loop": "_EvaluationLoop._evaluation_step",
    "prediction_loop": "_PredictionLoop._predict_step",
}
_TERMINATE, _REQUEUE = "_sigterm_notifier_fn", "_slurm_sigusr_handler_fn"
# A rank that has begun its next batch before the signal needs the others to continue. The last timeout means that only
# some ranks got the signal, and the handler then runs as it would without the probe.
_TIMEOUT_SECONDS = (2, 4, 8, 16, 32)
# By the handler's name: its signal, and the remaining timeouts.
_pending: dict[str, tuple[int, list[int]]] = {}
# A long callback must not delay a requeue until the time limit. Without a batch end, the ranks meet wherever they are.
_MAX_DELAY_SECONDS = 20
_deadline = math.inf
_is_meeting = False


class Registration(Hook):
    """`_SignalConnector.register_signal_handlers`, which takes the handlers from its instance."""

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        connector = args[0]
        names = [name for name in (_TERMINATE, _REQUEUE) if hasattr(connector, name) and name not in vars(connector)]
        if trainer.world_size == 1 or connector.trainer.world_size != trainer.world_size:
            return None
        vars(connector).update({name: partial(_defer, connector, name) for name in names})
        return names

    def end(self, trainer: Trainer, token: Any, args: tuple[Any, ...], result: Any) -> None:
        for name in token:
            delattr(args[0], name)


def _defer(connector: Any, name: str, number: int, frame: Any) -> None:
    global _deadline
    if probe.trainer is None:
        _pending.pop(name, None)
        getattr(connector, name)(number, frame)
    elif name not in _pending:
        _pending[name] = number, list(_TIMEOUT_SECONDS)
        if name == _REQUEUE:
            _deadline = time.monotonic() + _MAX_DELAY_SECONDS
            start_new_thread(_repeat_requeue_signal, (number,))
        elif launcher := connector.trainer.strategy.launcher:
            # The ranks that Lightning has started itself get the signal from rank 0.
            launcher.kill(number)
    elif time.monotonic() >= _deadline and not _is_meeting:
        _try_handlers(connector.trainer)


def _repeat_requeue_signal(number: int) -> None:
    """Only a signal can interrupt the training thread. SIGTERM is not repeated, as the program may handle it too."""
    while _REQUEUE in _pending and callable(signal.getsignal(number)):
        if time.monotonic() >= _deadline:
            os.kill(os.getpid(), number)
        time.sleep(1)


def _run_deferred_handler(connector: Any, name: str, number: int) -> None:
    # This prevents a second signal to the other ranks.
    connector.received_sigterm |= name == _TERMINATE
    getattr(connector, name)(number, None)


class BatchEnd(Hook):
    def end(self, trainer: Trainer, token: Any, args: tuple[Any, ...], result: Any) -> None:
        if _pending and result is not self.failed:
            _try_handlers(args[0].trainer)


class Teardown(Hook):
    """`_SignalConnector.teardown`, which removes the handlers. A signal may have arrived after the last batch."""

    def begin(self, trainer: Trainer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        while _pending and not args[0].trainer.interrupted:
            _try_handlers(args[0].trainer)


def _try_handlers(lightning: Any) -> None:
    global _deadline, _is_meeting
    # A signal must not start a second meeting within this one, where this rank would count twice.
    _deadline, _is_meeting = math.inf, True
    try:
        for name, (number, timeouts) in sorted(_pending.items()):
            key = f"firefly/{name}/{lightning.global_step}"
            if _meet(key, lightning.world_size, timeouts.pop(0)) or not timeouts:
                del _pending[name]
                _run_deferred_handler(lightning._signal_connector, name, number)
    finally:
        _is_meeting = False
    if _REQUEUE in _pending:
        _deadline = time.monotonic() + _MAX_DELAY_SECONDS


def _meet(prefix: str, ranks: int, timeout: float) -> bool:
    """Whether all ranks are here at once. The first rank that knows decides for all."""
    store = sys.modules["torch.distributed.distributed_c10d"]._get_default_store()
    key = next(key for number in count() if not store.check([key := f"{prefix}/{number}"]))
    arrived, deadline = store.add(f"{key}/ranks", 1), time.monotonic() + timeout
    while arrived < ranks and time.monotonic() < deadline and not store.check([key]):
        time.sleep(0.02)
    return bool(store.compare_set(key, "", "met" if arrived == ranks else "missed") == b"met")
