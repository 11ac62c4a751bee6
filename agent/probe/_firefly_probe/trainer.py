"""The accounting of a process's steps and time. The hooks report events to it."""

from __future__ import annotations

import os
import sys
import weakref
from binascii import crc32
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch._C import _has_torch_function_unary, _len_torch_dispatch_stack

from .clocks import ThreadClock, gc_total, now
from .reporter import Reporter
from .results import Scalars
from .sample import CHECKPOINT, COLLECTIVE, COMPILATION, DATA, EVALUATION, NO_PHASE, Sample
from .status import HAS_EXITED, HAS_MIXED_STEPS, IS_DEVICE_TIMED, IS_PIPELINED, UNKNOWN, StatusFile
from .threads import get_ident

if TYPE_CHECKING:
    from .device import DeviceTimer

# A phase interrupts only one of lower priority. For example, a barrier in a checkpoint is checkpoint time.
_TOP_PRIORITY = 3
_PRIORITY = [{NO_PHASE: 0, DATA: 1, COLLECTIVE: 2}.get(phase, _TOP_PRIORITY) for phase in range(7)]
# Shorter events would only displace the others from the track.
_MIN_EVENT_NS = 1_000_000
_MAX_LOSSES = 1024
_MAX_OUTER_PARAMETERS = 16
_LONG_WAIT_NS = 500_000_000


class Trainer:
    """The state of one process. Only the training thread's time is counted.

    These methods run between torch's operators, with cold caches. Each call and each system call is measurable.
    """

    # Python 3.11 looks attributes up in a dictionary once an instance has more than 30.
    __slots__ = (
        *("_before_evaluation", "_checkpoint_end", "_checkpoint_steps", "_evaluated", "_evaluation_start"),
        *("_first_step", "_gc_total", "_has_batch", "_has_computed", "_is_step_due", "_last_step", "_on_training"),
        *("_phase_gc", "_phase_start", "_published_phase", "_reporter", "_stage", "_thread_clock", "_totals"),
        *("_trained_in_eval_mode", "_updated", "backward_depth", "compilations", "device", "file", "flags"),
        *("has_restored", "is_reducing", "is_training", "last_progress", "optimizer_depth", "phase", "rank"),
        *("resumed_step", "sample", "skipped_steps", "steps", "thread", "updates", "workload", "world_size"),
        *("_leader", "_newest_optimizer", "_version", "has_compiled", "scalars"),
    )

    def __init__(self, on_training: Callable[[Trainer], None], thread: int | None) -> None:
        """`on_training` is called at the first sign of training, and sets `file`."""
        self._on_training = on_training
        self.file: StatusFile | None = None
        self.is_training = False
        self.thread = thread
        self.rank, self.world_size, self.flags = _launcher_rank(), 1, 0
        self.steps = self.skipped_steps = self.workload = self.last_progress = 0
        self.updates = 0
        self.compilations: list[int | None] = []
        self.resumed_step: int | None = None
        self.has_restored = self.has_compiled = False
        self.scalars = Scalars()
        # The ID of the optimizer that began the first step.
        self._leader = 0
        self._newest_optimizer: Callable[[], Any] = lambda: None
        self._version: int | None = None
        self.phase = self._published_phase = NO_PHASE
        self.backward_depth = self.optimizer_depth = 0
        # DDP will wait for its gradients at the end of the next backward pass.
        self.is_reducing = False
        self.device: DeviceTimer | None = None
        self.sample = Sample(now())
        self._stage = -1
        self._first_step = self._last_step = self._checkpoint_steps = self._checkpoint_end = 0
        self._totals, self._gc_total = [0] * 7, 0
        self._updated: set[int] = set()
        self._is_step_due = self._has_computed = self._has_batch = False
        self._evaluated: weakref.ref[Any] | None = None
        self._trained_in_eval_mode = 0
        self._thread_clock: ThreadClock | None = None
        self._reporter = Reporter()
        self._phase_start, self._phase_gc = self.sample.start, gc_total[0]

    # Progress and phases

    def note_training(self) -> None:
        if not self.is_training:
            self.is_training = True
            self._on_training(self)

    def note_progress(self) -> None:
        self.last_progress = now()

    def note_setup(self) -> None:
        """The first step starts at the last batch request before the first backward pass, unless set-up follows it."""
        if not self._has_computed and self.phase == NO_PHASE:
            self.sample, self._stage, self._has_batch = Sample(self._switch(NO_PHASE)), -1, False

    def note_group(self, rank: int, size: int) -> None:
        self.rank, self.world_size = rank, size
        self.note_training()
        self.note_setup()
        self.publish()

    def note_message(self, group_rank: int) -> None:
        """Sends and receives during the first step indicate a pipeline."""
        if not self.steps:
            self._stage = group_rank

    def is_training_thread(self) -> bool:
        """On a GPU, autograd's threads run the backward pass while the training thread waits."""
        return get_ident() == self.thread or (self.backward_depth > 0 and torch._C._current_graph_task_id() >= 0)

    def enter(self, phase: int) -> int | None:
        """Starts a phase. Returns the argument for `leave`."""
        previous = self.phase
        if previous and _PRIORITY[phase] <= _PRIORITY[previous]:
            return None
        if get_ident() != self.thread and not self.is_training_thread():
            return None
        self._switch(phase)
        if phase == COLLECTIVE:
            if self.device and self._evaluated is None:
                self.device.begin_wait()
        elif phase != DATA:
            self.publish()
        return previous

    def leave(self, previous: int | None, is_progress: bool = False) -> None:
        if previous is None:
            return
        phase, start = self.phase, self._phase_start
        end = self._switch(previous)
        if is_progress:
            self.last_progress = end
        if phase == COLLECTIVE:
            self.sample.has_wait = True
            if self.device:
                self.device.end_wait()
        elif end - start >= _MIN_EVENT_NS and phase != NO_PHASE:
            self._reporter.phases.append((phase, start, end))
        # Batches and collectives are too frequent to publish each. The monitor publishes a long one.
        if self._published_phase == phase:
            self.publish()

    def _switch(self, phase: int) -> int:
        time, gc, sample, ended = now(), gc_total[0], self.sample, self.phase
        elapsed = time - self._phase_start
        if _PRIORITY[ended] == _TOP_PRIORITY:
            if self._has_computed:
                self._totals[ended] += elapsed
        elif gc != self._phase_gc:
            collection = min(elapsed, gc - self._phase_gc)
            sample.gc += collection
            elapsed -= collection
        sample.spent[ended] += elapsed
        self.phase, self._phase_start, self._phase_gc = phase, time, gc
        return time

    def begin_batch(self) -> int | None:
        if not self._has_computed:
            self.note_training()
            if get_ident() == self.thread:
                self.note_setup()
                self._has_batch = True
        elif self._evaluated is not None and get_ident() == self.thread and not self._is_evaluating():
            self._end_evaluation()
        return self.enter(DATA)

    def note_checkpoint(self, steps: int) -> None:
        """Records the completion of a checkpoint that began after `steps` steps."""
        self.note_progress()
        if steps:
            self._checkpoint_steps, self._checkpoint_end = steps, self.last_progress
            self.publish()

    # Evaluation

    def begin_evaluation(self, module: Any) -> None:
        """Evaluation lasts while a trainable module is in evaluation mode. Hooking `train()` would cost each step."""
        if not self.steps or self._evaluated is not None or self.phase != NO_PHASE or get_ident() != self.thread:
            return
        # A wrapper's own mode is unreliable: Lightning calls `eval()` on DDP, and restores only the inner modules.
        layer = next(filter(_is_trainable, torch.nn.Module.modules(module)), None)
        if layer is not None and id(layer) != self._trained_in_eval_mode:
            self._evaluation_start = self._switch(NO_PHASE)
            self._before_evaluation = self.sample.spent[:], self.sample.gc
            self._evaluated = weakref.ref(layer)
            self.publish()

    def _is_evaluating(self) -> bool:
        reference = self._evaluated
        module = reference() if reference else None
        return module is not None and not module.training

    def _end_evaluation(self) -> None:
        """Everything since the start of the evaluation belongs to it, except checkpoints and compilation."""
        end, sample = self._switch(self.phase), self.sample
        spent, gc = self._before_evaluation
        elapsed, sample.gc, self._evaluated = sample.gc - gc, gc, None
        for phase in (NO_PHASE, DATA, COLLECTIVE):
            elapsed += sample.spent[phase] - spent[phase]
            sample.spent[phase] = spent[phase]
        sample.spent[EVALUATION] += elapsed
        self._totals[EVALUATION] += elapsed
        self._reporter.phases.append((EVALUATION, self._evaluation_start, end))
        self.publish()

    # Steps

    def note_computation(self) -> None:
        """The calling thread has begun a backward pass or an update, so it is the training thread."""
        if get_ident() != self.thread or self._thread_clock is None:
            self.thread, self._thread_clock = get_ident(), ThreadClock()
        if not self._has_computed:
            # Without a batch request, the first forward pass cannot be told from the set-up before it.
            if not self._has_batch and self.phase == NO_PHASE:
                self.sample.start = self._switch(NO_PHASE)
                self.sample.spent, self.sample.gc = [0] * len(self.sample.spent), 0
            self._has_computed, self._first_step = True, self.sample.start
            self._totals[COMPILATION] = self.sample.spent[COMPILATION]
            if self.rank == 0:
                self.scalars.record_arguments()
            self.note_training()
        if self._evaluated is not None:
            if self._is_evaluating():
                self._trained_in_eval_mode, self._evaluated = id(self._evaluated()), None
            else:
                self._end_evaluation()

    def end_backward(self) -> None:
        self.is_reducing = False
        self.last_progress = now()
        if self._is_step_due:
            self._end_step()

    def add_loss(self, loss: Any) -> None:
        if len(self.sample.losses) < _MAX_LOSSES and (value := self.read(loss)) is not None:
            self.sample.losses.append(value)

    def read(self, tensor: Any) -> Any:
        """The value of a scalar, if reading it neither waits for a device nor runs the program's own code."""
        if type(tensor) is not Tensor or _len_torch_dispatch_stack():
            return None
        if _has_torch_function_unary(tensor):
            with torch._C.DisableTorchFunction():
                return self.read(tensor)
        if tensor.ndim:
            return None
        if tensor.is_cpu:
            value = tensor.tolist()
            return value if type(value) is float else None
        return self._device_timer(tensor).copy(tensor) if tensor.is_cuda and tensor.is_floating_point() else None

    def _device_timer(self, tensor: Any) -> DeviceTimer:
        if self.device is None:
            from . import device, patching

            patching.hide_from_compiler(device)
            self.device = device.DeviceTimer(tensor.device.index)
            self.flags |= IS_DEVICE_TIMED
        return self.device

    def note_new_optimizer(self, optimizer: Any) -> None:
        self._updated.clear()
        self._newest_optimizer, self._version = weakref.ref(optimizer), None
        if id(optimizer) == self._leader:
            self._leader = 0
        self.note_setup()

    def count_compiled_update(self) -> None:
        """No hook runs in a compiled `step()`. It shows as a change of the parameters between two backward passes."""
        optimizer = self._newest_optimizer()
        with torch._C.DisableTorchFunction():
            version = sum(parameter._version for parameter in _outer_parameters(optimizer))
        if self.has_compiled and optimizer is not None and self._version not in (None, version):
            if not self.workload:
                self.inspect_optimizer(optimizer, updates=1)
            self._end_step()
        self._version = version

    def inspect_optimizer(self, optimizer: Any, updates: int = 0) -> None:
        """Learns the workload and the resumed step. The optimizer has made `updates` in this process."""
        parameters = _parameters(optimizer)
        with torch._C.DisableTorchFunction():
            # Sharded optimizers hold flat pieces, whose sizes differ between ranks that do the same work.
            self.workload = crc32(repr([tuple(p.size()) for p in parameters if p.dim() > 1]).encode()) + 1
            if parameters and parameters[0].is_cuda:
                self._device_timer(parameters[0])
            if self.resumed_step is None:
                saved = _saved_step(optimizer) if self.has_restored else 0
                self.resumed_step = saved and saved - updates

    def note_update(self, optimizer: Any, is_skipped: bool = False) -> None:
        """The optimizers of a program share a step. The next step begins when one of them updates again."""
        self.updates += 1
        key, sample = id(optimizer), self.sample
        if self._updated and key not in self._updated:
            self._updated.add(key)
            if len(sample.losses) > (sample.loss_ends or (0,))[-1]:
                sample.loss_ends += (len(sample.losses),)
            return
        self._updated = {key}
        if key != self._leader:
            self._leader = key
            self.flags |= HAS_MIXED_STEPS if self.steps else 0
        self.skipped_steps += is_skipped
        if self.backward_depth:
            self._is_step_due = True
        else:
            self._end_step()

    def _end_step(self) -> None:
        sample = self.sample
        end = sample.end = self._last_step = self.last_progress = self._switch(self.phase)
        self.sample, self._is_step_due, self._evaluated = Sample(end), False, None
        sample.number = self.steps = self.steps + 1
        if sample.number == 1 and self._stage >= 0:
            self.flags |= IS_PIPELINED
            self.workload += (self._stage + 1) << 33
        if self.world_size == 1:
            sample.has_wait = True
        self._totals[DATA] += sample.spent[DATA]
        self._gc_total += sample.gc
        if self.device:
            self._reporter.samples += self.device.end_step(sample)
        else:
            self._reporter.samples.append(sample)
        # The monitor publishes the rest of the state. A wait that may have been a hang must appear with its step.
        if sample.number == 1 or sample.spent[DATA] >= _LONG_WAIT_NS:
            self.publish()
        elif self.file:
            self.file.write_step(sample.number, end)

    # Output

    def has_charts(self) -> bool:
        """An agent reads a limited number of tracks per rank. Only the last stage of a pipeline has the loss."""
        return self.rank == 0 or (self.rank == self.world_size - 1 and self.flags & IS_PIPELINED > 0)

    def log(self, values: dict[str, Any], own_step: int = 0) -> None:
        """`own_step` is the program's number, which may count epochs. It serves only where no step was seen."""
        if self.rank == 0:
            self.scalars.record_arguments()
        self.scalars.add(values, (self.resumed_step or 0) + self.steps or own_step)

    def flush(self) -> None:
        """Writes the queued samples and events, and the state. Only one thread at a time may call it."""
        if self.file:
            has_charts, has_peers = self.has_charts(), self.world_size > 1
            self._reporter.flush(self.file, self.resumed_step or 0, has_charts, has_peers, self._thread_clock)
            self.publish()

    def finish(self) -> None:
        if self._evaluated is not None:
            self._end_evaluation()
        if not self.updates:
            self.count_compiled_update()
        self.flags |= HAS_EXITED
        self.flush()

    def publish(self) -> None:
        file, totals = self.file, self._totals
        if file is None:
            return
        with file.lock:
            phase, since = self.phase, self._phase_start
            self._published_phase = phase
            if self._evaluated is not None and phase == NO_PHASE and self._is_evaluating():
                phase, since = EVALUATION, self._evaluation_start
            file.write_state(
                self.steps,
                self.skipped_steps,
                UNKNOWN if self.resumed_step is None else self.resumed_step,
                self._first_step,
                self._last_step,
                self.last_progress,
                phase,
                since,
                totals[DATA] // 1000,
                self._gc_total // 1000,
                totals[CHECKPOINT] // 1000,
                totals[COMPILATION] // 1000,
                totals[EVALUATION] // 1000,
                self._checkpoint_steps,
                self._checkpoint_end,
                self._reporter.non_finite_step,
                self.workload,
                self.rank,
                self.world_size,
                self.flags,
            )


def _parameters(optimizer: Any) -> list[Any]:
    return [parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"]]


def _outer_parameters(optimizer: Any) -> Iterator[Any]:
    """The first and the last trainable parameters. A model may have thousands, and may leave some unused."""
    order: Any
    for order in (iter, reversed):
        parameters = (p for group in order(getattr(optimizer, "param_groups", ())) for p in order(group["params"]))
        yield from islice((parameter for parameter in parameters if parameter.requires_grad), _MAX_OUTER_PARAMETERS)


def _is_trainable(layer: Any) -> bool:
    return any(parameter is not None and parameter.requires_grad for parameter in layer._parameters.values())


def _launcher_rank() -> int:
    rank = os.environ.get("RANK") or os.environ.get("SLURM_PROCID") or ""
    return int(rank) if rank.isdecimal() and len(rank) < 10 else 0


def _saved_step(optimizer: Any) -> int | None:
    """The step count in a restored optimizer. Fused optimizers of other libraries keep it in their groups."""
    states = getattr(optimizer, "state", None)
    for state in (*(states.values() if isinstance(states, dict) else ()), *getattr(optimizer, "param_groups", ())):
        step = state.get("step") if isinstance(state, dict) else None
        if type(step) is torch.Tensor and step.numel() == 1:
            if step.is_meta or (step.is_cuda and torch.cuda.is_current_stream_capturing()):
                return None
            # This is the probe's only wait for a device, once per process. Its copy is not part of any result.
            step = step.item()
        if isinstance(step, (int, float)) and 0 <= step < sys.maxsize:
            return int(step)
    return None
