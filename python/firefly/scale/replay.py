"""The forward pass of a pipeline stage.

Every stage runs the model's own `forward` on the batch, and so computes whatever needs no parameters: positions, masks,
sums of losses. Its calls of *units*, which are the layers and the other modules with parameters, are intercepted:

* A call that an earlier stage has made is replayed. It returns the recorded output, and repeats the changes that the
  unit made to attributes and arguments, such as an auxiliary loss.
* The first call of a later stage's layer ends `forward`.
* Any other call is executed, with borrowed parameters if the unit belongs to another stage.

A trial run shows which recorded tensors each stage reads. Only those are sent, and the others are replaced by NaN.
"""

import io
import math
import pickle
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch
from torch import nn
from torch._subclasses.fake_tensor import is_fake
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate
from torch.overrides import _pop_mode_temporarily
from torch.utils.checkpoint import checkpoint

from .dataflow import Reads, Snapshot, escaped, get, holders, put, reachable, tensors_in, version
from .plan import PlanError
from .tree import in_backward, map_tensors, whole
from .variables import GLOBAL_GENERATORS, restored

__all__ = ["Call", "Remote", "Route", "Runner", "Slot", "Unit"]

# The place of a result: (_OUTPUT,), (_HOOKED, submodule), (_ARGUMENT, key) or (_ITEM, path of the holder, key).
_OUTPUT, _HOOKED, _ARGUMENT, _ITEM = "output", "hooked", "argument", "item"


@dataclass(frozen=True)
class Call:
    """One microbatch: the model's arguments, and the function that the last stage applies to the output."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    finish: Callable[[Any], Any]
    begin: Callable[[int], None] | None = None
    """Sets torch's seed to that of the microbatch plus the argument."""
    autocast: Callable[[], AbstractContextManager[Any]] = nullcontext
    """Creates the context of the forward pass."""
    checkpoint: bool = False
    """Whether activations are recomputed in the backward pass."""


class Unit(NamedTuple):
    """A module whose calls are recorded as a whole."""

    name: str
    module: nn.Module
    parent: nn.Module
    key: str
    remote: bool
    is_layer: bool
    ends_stage: bool


class Slot(NamedTuple):
    """A recorded tensor. Only integers keep their value from the trial run, because they may be sizes or indices."""

    shape: torch.Size
    dtype: torch.dtype
    requires_grad: bool
    value: torch.Tensor | None = None


class Result(NamedTuple):
    """A pickled value without its tensors, and the slots of those."""

    data: bytes
    slots: range


@dataclass
class Route:
    """What a stage replays, executes, receives and sends, for microbatches of one shape."""

    calls: dict[tuple[str, int], dict[tuple[Any, ...], Result]] = field(default_factory=dict)
    """The results of this stage and the earlier ones, by unit, number of the unit's call, and place."""
    slots: list[Slot] = field(default_factory=list)
    replayed: frozenset[tuple[str, int]] = frozenset()
    """The calls that earlier stages make."""
    touched: set[Any] = field(default_factory=set)
    """The slots that the code between units looks at, if only for logging."""
    used: set[Any] = field(default_factory=set)
    """The slots, and the names of other stages' parameters and buffers, that this stage reads."""
    written: set[str] = field(default_factory=set)
    """The buffers that this stage changes."""
    statistics: list[tuple[int, str]] = field(default_factory=list)
    """The saved buffers of the modules around the units that change any: the index in `Runner.outer`, and the key."""
    received: list[int] = field(default_factory=list)
    sent: list[int] = field(default_factory=list)


class Remote(nn.Module):
    """Hides a unit of another stage from everything but the model's `forward`."""

    def __init__(self, unit: nn.Module) -> None:
        super().__init__()
        vars(self)["unit"] = unit

    def train(self, mode: bool = True) -> "Remote":
        vars(self)["unit"].train(mode)
        return super().train(mode)


class _StageExit(BaseException):
    """Ends the model's `forward` after the stage's last layer. It is not an `Exception`, which a model might catch."""


class Runner:
    """A stage's `forward`. It takes the previous stage's tensors and `call=Call`, and follows `route`."""

    def __init__(self, stage: nn.Module, number: int, last: bool, units: Sequence[Unit]) -> None:
        self.forward, stage.forward = stage.forward, self.run
        self.stage, self.number, self.last, self.units = stage, number, last, units
        self.model = type(stage).__name__
        inside = {module for unit in units for module in unit.module.modules()}
        self.outer = [each for each in stage.modules() if each not in inside and not isinstance(each, Remote)]
        self._saved = [sorted(each._buffers.keys() - each._non_persistent_buffers_set) for each in self.outer]
        self.route, self.device = Route(), torch.device("cpu")
        self.mesh: DeviceMesh | None = None
        """The tensor-parallel ranks, on which activations are DTensors."""
        self.absent: list[tuple[nn.Module, str, str, Slot]] = []
        """The parameters and buffers of other stages: the module, the attribute, the name at home, and the shape."""
        self.borrowed: dict[str, torch.Tensor] = {}
        self._parameters: list[tuple[nn.Module, str]] = []
        self._trial: Reads | None = None
        self._transient: dict[tuple[int, Any], tuple[Any, Any]] = {}
        self._searched = last
        self.checkpointed: set[nn.Module] = set()
        """The units that the model has called inside its own activation checkpointing."""
        self.recomputes = False
        """Whether the plan has `recompute`."""

    def remove(self, module: nn.Module, key: str, name: str, tensor: torch.Tensor) -> None:
        """Takes a parameter or buffer out of the stage."""
        if module._parameters.pop(key, None) is not None:
            self._parameters.append((module, key))
        module._buffers.pop(key, None)
        self.absent.append((module, key, name, Slot(tensor.shape, tensor.dtype, tensor.requires_grad)))

    def substitute(self, value: float = math.nan) -> None:
        """Gives modules the borrowed tensors, and in place of the other absent ones `value`, which takes no memory."""
        for module, key, name, (shape, dtype, requires_grad, _) in self.absent:
            if (tensor := self.borrowed.get(name)) is None:
                tensor = torch.full((), value if dtype.is_floating_point else 0, dtype=dtype, device=self.device)
                tensor = tensor.expand(shape).requires_grad_(requires_grad)
            vars(module)[key] = tensor

    def distributed(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns a tensor from another stage in the form that this stage's modules expect."""
        if self.mesh is None or not tensor.is_floating_point():
            return tensor
        return DTensor.from_local(tensor, self.mesh, [Replicate()])

    def trial(self, earlier: Route, call: Call) -> Route:
        """Runs a microbatch with zeros for the results of `earlier` stages, and undoes its effects on the model."""
        route = self.route = Route(dict(earlier.calls), list(earlier.slots), frozenset(earlier.calls))
        buffers = [(name, each, each.clone(), version(each)) for name, each in self.stage.named_buffers()]
        modules = {module for unit in self.units for module in unit.module.modules()}
        self._trial, first = Reads(), torch.autograd._get_sequence_nr()
        self.substitute(0)
        snapshot = Snapshot(dict(enumerate([*self.outer, *modules])))
        try:
            self.stage(call=call)
            route.used, route.touched = self._trial.used, self._trial.touched | self._trial.used
        finally:
            self._trial = None
            self._undo(snapshot)
            now, changed = dict(self.stage.named_buffers()), set()
            with torch.no_grad():
                for name, buffer, saved, before in buffers:
                    owner, _, key = name.rpartition(".")
                    module = self.stage.get_submodule(owner)
                    if now.get(name) is not buffer or version(buffer) != before:
                        route.written.add(name)
                        changed.add(module)
                    # Batch normalisation changes its statistics without changing their version.
                    module._buffers[key] = buffer.copy_(saved)
            self.substitute()
        route.statistics = [
            (at, key) for at, each in enumerate(self.outer) if each in changed for key in self._saved[at]
        ]
        # NaN cannot stand in for an integer, so a later microbatch could use an old value without a sign.
        outputs = (slot for results in earlier.calls.values() for slot in results[_OUTPUT,].slots)
        route.used |= {slot for slot in outputs if route.slots[slot].value is not None}
        if not self._searched and torch.is_grad_enabled():
            if escaped(range(first, torch.autograd._get_sequence_nr())):
                raise PlanError(
                    f"pp cannot split {self.model}: a layer keeps a result, such as an auxiliary loss, in a global "
                    "variable or a hook, where later stages would not see it. Return it, store it in an attribute of "
                    "the layer, or detach it if it is only for logging"
                )
            self._searched = True
        return route

    def _undo(self, snapshot: Snapshot) -> None:
        """Restores attributes, and notes the losses among them. The model may clear those at the end of `forward`."""
        outer = {id(vars(module)) for module in self.outer}
        for path, key, old, new in list(snapshot.changes()):
            holder, found = snapshot.holders[path], list(tensors_in(new))
            if found or id(holder) not in outer:
                put(holder, key, old)
            if not self.last and any(
                each.requires_grad or not (each.ndim or torch.is_grad_enabled()) for each in found
            ):
                self._transient[id(holder), key] = holder, key

    def run(self, *received: torch.Tensor, call: Call) -> Any:
        if call.checkpoint and self._trial is None:
            return checkpoint(self._run, self.route, received, call, use_reentrant=False)
        return self._run(self.route, received, call)

    def _run(self, route: Route, received: tuple[torch.Tensor, ...], call: Call) -> Any:
        reads = self._trial
        state = _Pass(self, route, dict(zip(route.received, received, strict=False)), call, reads)
        # The model may change its inputs in place, and this rank may run the microbatch several times.
        args, kwargs = map_tensors(torch.clone, (call.args, call.kwargs))
        with state.seeded(), self._whole_model(state), call.autocast(), reads or nullcontext():
            # The call's context enables gradients if the loss's graph is needed without a backward pass.
            state.training = torch.is_grad_enabled()
            for module, key, name, _ in self.absent if reads else ():
                state.source(vars(module)[key], name)
            try:
                output = self.forward(*args, **kwargs)
                loss = call.finish(output) if self.last else None
            except _StageExit:
                output = loss = None
            if reads:
                reads.use([output if self.last else None, loss, state.recorded])
                reads.use([list(module.buffers(recurse=False)) for module in self.outer])
        if reads:
            return ()
        if self.last:
            state.require_received(loss)
            return loss
        for (name, _), results in route.calls.items():
            if any(slot in route.sent and slot not in state.recorded | state.given for slot in _slots(results)):
                raise state.deviation(f"it does not call {name}")
        sent = [state.recorded[slot] if slot in state.recorded else _copy(state.given[slot]) for slot in route.sent]
        # torch's stages must pass something on.
        return tuple(sent) or (torch.zeros((), device=self.device),)

    @contextmanager
    def _whole_model(self, state: "_Pass") -> Iterator[None]:
        """Shows all modules and parameters, and intercepts the calls of units outside of their hooks."""
        with ExitStack() as undo:

            def change(holder: Any, key: Any, value: Any) -> None:
                undo.callback(put, holder, key, get(holder, key))
                put(holder, key, value)

            for holder, key in self._transient.values():
                change(holder, key, get(holder, key))
            for module, key in self._parameters:
                change(module._parameters, key, vars(module)[key])
            for unit in {each.module: each for each in sorted(self.units, key=lambda each: each.is_layer)}.values():
                call = unit.module._compiled_call_impl or unit.module._call_impl
                if unit.is_layer and not unit.module._compiled_call_impl:
                    change(vars(unit.module), "forward", partial(state.intercept, unit, unit.module.forward))
                change(vars(unit.module), "_compiled_call_impl", partial(state.intercept, unit, call))
            for unit in self.units:
                change(unit.parent._modules, unit.key, unit.module)
            yield


class _Pass:
    """One forward pass of a stage. With `reads` it is the trial run, which adds its calls to the route."""

    def __init__(self, runner: Runner, route: Route, given: dict[int, Any], call: Call, reads: Reads | None) -> None:
        self.runner, self.route, self.given, self.call, self.reads = runner, route, given, call, reads
        self.inside, self.past_layer, self.training = False, False, torch.is_grad_enabled()
        self.counts = Counter[str]()
        self.recorded: dict[int, torch.Tensor] = {}
        # The autograd nodes of the results that NaN stands in for, with their units, and nodes that lead to none.
        self._missing: dict[Any, str] = {}
        self._complete: set[Any] = set()
        self._checkpoint = _checkpoint()

    def seeded(self) -> ExitStack:
        """Seeds all generators for this pass. Those of Python and NumPy then continue the script's own sequence."""
        undo = restored(GLOBAL_GENERATORS if self.call.begin else ())
        self._seed()
        return undo

    def _seed(self) -> None:
        """All stages run the code between units, and must draw the same numbers there, whichever units they skip."""
        if self.call.begin:
            self.call.begin(self.counts.total())
            random.seed(seed := torch.initial_seed())
            numpy.random.seed(seed % 2**32)

    def _prepare_recomputation(self, unit: Unit) -> None:
        """The model's own checkpointing calls the unit again in the backward pass, where nothing intercepts it."""

        def refuse(*_: Any) -> None:
            if in_backward():
                raise PlanError(
                    f"pp cannot split {model}: its activation checkpointing recomputes {unit.name} in a stage that does "
                    "not have this layer. Checkpoint only the call of each layer, or use the plan's `recompute` instead"
                )

        def seed(*_: Any) -> None:
            if in_backward():
                torch.manual_seed(torch.initial_seed() + 1)

        model = self.runner.model
        if unit.module not in self.runner.checkpointed and _checkpoint() not in (None, self._checkpoint):
            self.runner.checkpointed.add(unit.module)
            if unit.remote and unit.is_layer:
                unit.module.register_forward_pre_hook(refuse)
            elif self.call.begin:
                unit.module.register_forward_hook(seed)

    def require_received(self, value: Any) -> None:
        """Raises if `value` depends on a result that was not sent. Added to a loss, it would only lack its gradient."""
        if self._missing:
            for node in reachable([each.grad_fn for each in tensors_in(value, 0)], self._complete):
                if node in self._missing:
                    raise self.deviation(f"it uses a result of {self._missing[node]}")

    def source(self, tensor: torch.Tensor, name: int | str) -> torch.Tensor:
        if self.reads:
            self.reads.add(tensor, [name])
        return tensor

    def deviation(self, what: str) -> PlanError:
        return PlanError(
            f"pp cannot run {self.runner.model} on this microbatch: {what}, unlike on the first one of this shape. "
            "Make the calls and shapes between layers independent of the data and the step, or use a plan without pp"
        )

    def intercept(self, unit: Unit, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.inside:
            return function(*args, **kwargs)
        if self.training and not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled():
            raise PlanError(
                f"pp cannot split {self.runner.model}: {unit.name} is called inside reentrant checkpointing, which "
                "hides its gradients. Pass use_reentrant=False, or use the plan's `recompute` instead"
            )
        key = unit.name, self.counts[unit.name]
        replays = key in self.route.replayed
        if unit.ends_stage and not replays:
            raise _StageExit
        self.past_layer |= unit.is_layer
        # What an unforeseen call before the first layer computes from NaN, only the first stage needs.
        if unit.remote and self.past_layer and key not in self.route.calls and not self.reads:
            raise self.deviation(f"it calls {unit.name}")
        results = self.route.calls.setdefault(key, {}) if self.reads else self.route.calls.get(key, {})
        self._prepare_recomputation(unit)
        self.inside = True
        try:
            with _pop_mode_temporarily() if self.reads else nullcontext():
                if replays:
                    output = self._replay(unit, results, args, kwargs)
                else:
                    self.require_received(() if unit.remote else (args, kwargs))
                    output = self._execute(unit, results, partial(function, *args, **kwargs), args, kwargs)
                    self._complete.update(each.grad_fn for each in tensors_in(output, 0))
        finally:
            self.inside = False
        self.counts[unit.name] += 1
        self._seed()
        return output

    def _roots(self, unit: Unit, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[Any, Any]:
        """Returns the objects that a call may change, under keys that all stages agree on."""
        modules = [*unit.module.named_modules(), *enumerate(self.runner.outer)]
        roots: dict[Any, Any] = {("module", name): each for name, each in modules}
        for name, module in unit.module.named_modules():
            for hook in *module._forward_pre_hooks.values(), *module._forward_hooks.values():
                roots["hook", name, getattr(hook, "__qualname__", None)] = hook
        return roots | dict(enumerate(args)) | kwargs

    def _execute(self, unit: Unit, results: Any, function: Callable[[], Any], args: Any, kwargs: Any) -> Any:
        runner, route, arguments = self.runner, self.route, dict(enumerate(args)) | kwargs
        if self.reads:
            self.reads.use([arguments, list(holders(arguments).values())])
            inner = set(unit.module.modules())
            self.reads.used |= {name for module, _, name, _ in runner.absent if module in inner}
            # Layers may share an object in which they add up a loss.
            shared = tensors_in(list(holders({name: each for name, each in unit.module.named_modules()}).values()), 0)
            self.reads.use([each for each in shared if each.grad_fn is not None or not each.ndim])
        if runner.last or not (results or self.reads):
            return function()
        sent = set(route.sent)
        places = [place for place, (_, slots) in results.items() if not slots or sent.intersection(slots)]
        if self.reads:
            snapshot = Snapshot(self._roots(unit, args, kwargs))
            versions = {key: version(each) for key, each in arguments.items()}
            places = [(_HOOKED, name) for name, module in unit.module.named_modules() if name and _collectors(module)]
        values: dict[tuple[Any, ...], Any] = {place: [] for place in places if place[0] == _HOOKED}
        with ExitStack() as hooks:
            for (_, name), outputs in values.items():
                keep = partial(lambda outputs, module, args, output: outputs.append(output), outputs)
                hooks.enter_context(unit.module.get_submodule(name).register_forward_hook(keep))
            output = values[_OUTPUT,] = function()
        if self.reads:
            for path, key, _, new in snapshot.changes():
                # A module's own Python values, such as the size of a cache, are no results.
                if path[0] in arguments or any(True for _ in tensors_in(new)):
                    values[_ITEM, path, key] = new
            values |= {(_ARGUMENT, key): each for key, each in arguments.items() if version(each) != versions[key]}
        else:
            found = holders(self._roots(unit, args, kwargs)) if any(place[0] == _ITEM for place in places) else {}
            values |= {place: get(found[place[1]], place[2]) for place in places if place[0] == _ITEM}
            values |= {place: arguments[place[1]] for place in places if place[0] == _ARGUMENT}
        for place, value in values.items():
            self._record(unit, results, place, value)
        return output

    def _record(self, unit: Unit, results: dict[Any, Result], place: tuple[Any, ...], value: Any) -> None:
        route = self.route
        try:
            pickled = _Pickler(value)
        except (pickle.PicklingError, AttributeError, TypeError, ValueError, RecursionError) as error:
            raise PlanError(
                f"pp cannot split {self.runner.model}: a result of {unit.name} cannot be sent to the next stage "
                f"({error}). Use tensors in tuples, dictionaries or classes that are defined at module level"
            ) from error
        data, found = pickled.data, pickled.tensors
        if self.reads:
            results[place] = Result(data, range(len(route.slots), len(route.slots) + len(found)))
            for each in found:
                exact = not (each.is_floating_point() or each.is_complex() or is_fake(each))
                kept = whole(each).cpu().clone() if exact else None
                self.recorded[len(route.slots)] = each
                route.slots.append(Slot(each.shape, each.dtype, each.requires_grad, kept))
            return
        if data != results[place].data:
            raise self.deviation(f"{unit.name} has a result with another structure, or with other Python values")
        for slot, each in zip(results[place].slots, found, strict=True):
            if slot in route.sent:
                shape, dtype, requires_grad, _ = route.slots[slot]
                if (each.shape, each.dtype) != (shape, dtype) or (self.training and each.requires_grad > requires_grad):
                    raise self.deviation(
                        f"{unit.name} has a result of {each.dtype}{list(each.shape)}, requires_grad={each.requires_grad}"
                    )
                # The model may go on to change the tensor in place, which the next stage will do again.
                with torch.set_grad_enabled(self.training):
                    self.recorded[slot] = _copy(each).requires_grad_(requires_grad)

    def _replay(self, unit: Unit, results: dict[Any, Result], args: Any, kwargs: Any) -> Any:
        route, arguments = self.route, dict(enumerate(args)) | kwargs
        found = holders(self._roots(unit, args, kwargs)) if any(place[0] == _ITEM for place in results) else {}
        for place, (data, slots) in results.items():
            # An attribute may be a cache, which this stage's units would then take for valid.
            if place[0] == _ITEM and slots and not self.reads and route.touched.isdisjoint(slots):
                continue
            value = _Unpickler(data, [self._tensor(unit, slot) for slot in slots]).load()
            if place[0] == _ITEM and place[1] in found:
                put(found[place[1]], place[2], value)
            elif place[0] == _ARGUMENT:
                for each in arguments[place[1]].copy_(value), arguments[place[1]]._base:
                    self.source(value if each is None else each, slots[0])
            elif place[0] == _HOOKED:
                module = unit.module.get_submodule(place[1])
                for each in value:
                    for hook in _collectors(module):
                        hook(module, (), each)
            elif place[0] == _OUTPUT:
                output = value
        for hook in _collectors(unit.module):
            hook(unit.module, args, output)
        return output

    def _tensor(self, unit: Unit, slot: int) -> torch.Tensor:
        shape, dtype, requires_grad, value = self.route.slots[slot]
        device = self.runner.device
        if slot in self.given:
            tensor = self.given[slot]
        elif value is not None:
            tensor = value.to(device)
        elif self.reads:
            tensor = self.source(torch.zeros(shape, dtype=dtype, device=device, requires_grad=requires_grad), slot)
        else:
            tensor = (
                torch.full((), math.nan, device=device, requires_grad=requires_grad).to(dtype).expand(shape).clone()
            )
            if tensor.grad_fn is not None:
                self._missing[tensor.grad_fn] = unit.name
            return self.runner.distributed(tensor)
        # The model may change the tensor in place.
        with torch.set_grad_enabled(self.training):
            copy = _copy(tensor)
            if copy.requires_grad:
                # The previous stage receives the gradient into a contiguous buffer.
                copy.register_hook(torch.Tensor.contiguous)
            return self.source(self.runner.distributed(copy), slot)


def _checkpoint() -> Any:
    """Returns an object that identifies the innermost call of torch's `checkpoint`, or None."""
    pack, _ = torch._C._autograd._top_saved_tensors_default_hooks(True) or (None, None)
    return pack if getattr(pack, "__module__", None) == checkpoint.__module__ else None


def _slots(results: dict[Any, Result]) -> Iterator[int]:
    return (slot for result in results.values() for slot in result.slots)


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    return whole(tensor).clone(memory_format=torch.contiguous_format)


def _collectors(module: nn.Module) -> list[Any]:
    """Returns the hooks with which transformers collects hidden states, attention weights and router logits."""
    hooks = module._forward_hooks.values()
    return [hook for hook in hooks if (getattr(hook, "__module__", None) or "").startswith("transformers.")]


class _Pickler(pickle.Pickler):
    """Separates a value into its `tensors` and a pickle of the rest, which is equal for equal values."""

    def __init__(self, value: Any) -> None:
        super().__init__(stream := io.BytesIO())
        self.fast = True
        self.tensors: list[torch.Tensor] = []
        self.dump(value)
        self.data = stream.getvalue()

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, torch.Tensor):
            return None
        self.tensors.append(value)
        return len(self.tensors) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, tensors: list[torch.Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self._tensors = tensors

    def persistent_load(self, index: int) -> torch.Tensor:
        return self._tensors[index]
