"""The partition of an unmodified model into pipeline stages.

The model is split along its layers: the items of an `nn.Sequential`, or of containers that the model's `forward`
iterates over. Each stage is a copy of the full model with the original parameter names, but holds only its own layers.
Any other module belongs to the stage of the layer that is defined before it. `replay` explains how a stage runs.
"""

import copy
import weakref
from bisect import bisect
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn
from torch._dynamo import OptimizedModule
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh

from .experts import MixtureOfExperts, moe_layers
from .layers import is_layer_list
from .paths import join_path
from .plan import PlanError
from .replay import Call, Remote, Runner, Unit

__all__ = ["Call", "Layout", "Settings", "Tie", "balanced", "layout", "runner", "split", "ties"]

# A list with a smaller share of the parameters is a head or an embedding, and need not run in order.
_MIN_STACK_FRACTION = 1 / 5
_SCALARS = int, float, str


class Tie(NamedTuple):
    """A parameter that stages on two ranks share, with its name in each. Their gradients are summed."""

    stages: tuple[int, int]
    names: tuple[str, str]


class Settings:
    """Keeps the numbers, strings and flags in the attributes of a model equal to those of its stages, which are copies.

    A script may change one between two steps, such as the weight of a loss, on any of them."""

    def __init__(self) -> None:
        # The script may drop the model, whose other layers must then be freed.
        self._copies: dict[str, list[weakref.ref[nn.Module]]] = {}
        self._known: dict[str, list[dict[str, Any]]] = {}

    def add(self, modules: dict[str, nn.Module]) -> None:
        """Takes the modules of one copy by their names."""
        # Experts are too many to visit in each step.
        experts = {
            each for layer in moe_layers(modules[""]) for one in layer.experts.values() for each in one.modules()
        }
        for name, module in modules.items():
            if module not in experts:
                self._copies.setdefault(name, []).append(weakref.ref(module))

    def remember(self) -> None:
        """Accepts the current values, such as those that a stage's `forward` has left."""
        self._known = {name: [_scalars(each()) for each in copies] for name, copies in self._copies.items()}

    def spread(self) -> bool:
        """Applies the changes since `remember` to all copies. Returns whether one may switch code on or off."""
        switched = False
        for name, copies in self._copies.items():
            changes: dict[str, Any] = {}
            for each, known in zip(copies, self._known[name], strict=True):
                if (now := _scalars(each())) != known:
                    changes |= {key: value for key, value in now.items() if key not in known or value != known[key]}
                    switched |= any(bool(now[key]) != bool(known.get(key)) for key in now if key != "training")
            for each in copies if changes else ():
                getattr(module := each(), "__dict__", {}).update(changes)
                if isinstance(module, MixtureOfExperts) and "training" in changes:
                    module.experts.train(module.training)
        return switched


def _scalars(module: nn.Module | None) -> dict[str, Any]:
    return {key: each for key, each in getattr(module, "__dict__", {}).items() if isinstance(each, _SCALARS)}


class Layout(NamedTuple):
    """Where the parts of a model are. All its stages have the same layout."""

    layers: dict[str, int]
    """The stage of each layer."""
    homes: dict[str, tuple[int, str]]
    """For each name of a parameter or buffer: the first stage that has the tensor, and its name there."""
    ties: list[Tie]
    settings: Settings


def split(
    model: nn.Module,
    stages: int,
    mine: Sequence[int],
    balance: Sequence[int] | None = None,
    ranks: Sequence[int] | None = None,
) -> list[nn.Module]:
    """Returns the stages with indices `mine`, for an `Engine`.

    balance  the number of layers per stage; by default the split that minimises the largest stage's parameter bytes
    ranks    the rank of each stage; by default `mine` are on one rank, and the others follow them in turn
    """
    ranks = ranks or [stage % (stages // len(mine)) for stage in range(stages)]
    modules = dict(model.named_modules(remove_duplicate=False))
    layers, ends = _choose(modules, stages, balance)
    places = {name: bisect(ends, layer) for name, layer in _layer_of(modules, layers).items()}
    holders: dict[torch.Tensor, list[tuple[int, str]]] = {}
    for name, module in modules.items():
        for key, tensor in _own_tensors(module):
            holders.setdefault(tensor, []).append((places[name], join_path(name, key)))
    found = Layout({name: places[name] for name in layers}, {}, [], Settings())
    found.settings.add(modules)
    for tensor, held in holders.items():
        first = min(held, key=lambda each: each[0])
        found.homes.update({name: first for _, name in held})
        # Any further stage with this parameter borrows it from the first.
        last = max((each for each in held if ranks[each[0]] != ranks[first[0]]), key=lambda each: each[0], default=None)
        if isinstance(tensor, nn.Parameter) and last:
            found.ties.append(Tie((first[0], last[0]), (first[1], last[1])))
    return [_stage(model, stage, stage == stages - 1, places, found) for stage in mine]


def runner(stage: nn.Module) -> Runner:
    """Returns the object that runs a stage's `forward`."""
    return vars(stage)["_runner"]


def layout(stage: nn.Module) -> Layout:
    """Returns the layout of the model that `stage` belongs to."""
    return vars(stage)["_layout"]


def ties(stage: nn.Module) -> list[Tie]:
    """Returns all tied parameters of the model that `stage` belongs to."""
    return layout(stage).ties


def balanced(weights: Sequence[int], parts: int) -> list[int]:
    """Returns the end of each part in the split of `weights` that minimises the heaviest part."""
    sums = [0, *accumulate(weights)]
    best: list[tuple[int, list[int]]] = [(total, [end]) for end, total in enumerate(sums)]
    for part in range(1, parts):
        best = [
            min((max(best[cut][0], total - sums[cut]), [*best[cut][1], end]) for cut in range(part, end))
            if end > part
            else (sums[-1] + 1, [])
            for end, total in enumerate(sums)
        ]
    return best[-1][1]


def _choose(modules: dict[str, nn.Module], stages: int, balance: Sequence[int] | None) -> tuple[list[str], list[int]]:
    """Returns the names of the layers that balance the parameters best, and the end of each stage among them."""
    sizes = {name: _bytes(module.parameters(recurse=False)) for name, module in modules.items()}
    experts = {each for layer in moe_layers(modules[""]) for each in layer.modules()}
    lists = {
        name: [join_path(name, key) for key, layer in module._modules.items() if layer is not None]
        for name, module in modules.items()
        if is_layer_list(module) and module not in experts
    }
    # An encoder and a decoder form one sequence of layers.
    minimum = _MIN_STACK_FRACTION * _bytes(modules[""].parameters())
    stacks = [
        layer
        for name, layers in lists.items()
        if not lists.keys() & _ancestors(name) and _bytes(modules[name].parameters()) >= minimum
        for layer in layers
    ]
    most = max((_bytes(modules[name].parameters()) for name in lists), default=0)
    found: list[tuple[bool, int, int, list[str], list[int]]] = []
    for layers in *lists.values(), stacks:
        if len(layers) < stages:
            continue
        if balance is not None:
            if len(balance) != stages or sum(balance) != len(layers) or min(balance) < 1:
                continue
            return layers, list(accumulate(balance))
        weights = [0] * len(layers)
        for owner, layer in _layer_of(modules, layers).items():
            weights[layer] += sizes[owner]
        ends = balanced(weights, stages)
        largest = max(sum(weights[begin:end]) for begin, end in zip([0, *ends], ends, strict=False))
        # A short list, such as the experts of one layer, may balance better, but its items need not run in order.
        minor = 2 * _bytes(param for layer in layers for param in modules[layer].parameters()) < most
        found.append((minor, largest, len(found), layers, ends))
    if not found:
        wanted = f"that matches balance={list(balance)}" if balance else f"of at least {stages} layers"
        raise PlanError(
            f"pp cannot split {type(modules['']).__name__} into {stages} stages: it has no Sequential or ModuleList "
            f"{wanted}. Use a smaller pp, or a schedule with one stage per rank"
        )
    return min(found)[3:]


def _bytes(params: Iterator[nn.Parameter]) -> int:
    return sum(param.numel() * param.element_size() for param in params)


def _ancestors(name: str) -> set[str]:
    return {".".join(name.split(".")[:depth]) for depth in range(name.count(".") + 1)} if name else set()


def _own_tensors(module: nn.Module) -> list[tuple[str, Any]]:
    return [(key, each) for key, each in (module._parameters | module._buffers).items() if each is not None]


def _layer_of(modules: dict[str, nn.Module], layers: list[str]) -> dict[str, int]:
    """Maps each module to the latest layer that is defined before it or contains it, or else to the first."""
    indices, place, found = {name: at for at, name in enumerate(layers)}, 0, {}
    for name in modules:
        place = found[name] = indices.get(name, place)
    return found


def _units(module: nn.Module, path: str, layers: dict[str, int], around: set[str]) -> Iterator[str]:
    """Yields the layers, and the largest modules with parameters that contain no layer."""
    for key, child in module._modules.items():
        name = join_path(path, key)
        if child is None:
            continue
        if name not in layers and (name in around or isinstance(child, nn.ModuleList | nn.ModuleDict)):
            yield from _units(child, name, layers, around)
        elif name in layers or list(child.parameters()):
            yield name


def _compile_alone(layer: Unit, modules: dict[str, nn.Module]) -> None:
    """Moves `torch.compile` from the modules around a layer to the layer. A graph cannot span stages."""
    for name in _ancestors(layer.name):
        if isinstance(around := modules[name], OptimizedModule):
            around.forward = around._orig_mod.__call__
            if not layer.remote:
                layer.module._compiled_call_impl = around.dynamo_ctx(layer.module._call_impl)


def _stage(model: nn.Module, number: int, last: bool, places: dict[str, int], found: Layout) -> nn.Module:
    """Returns a copy of the model that shares the parameters of this stage."""
    # Modules may refer to process groups, which cannot be copied.
    groups = (ProcessGroup, DeviceMesh)
    attributes = [value for module in model.modules() for value in vars(module).values()]
    shared = [*model.parameters(), *(each for each in attributes if isinstance(each, groups))]
    shared += [vars(module)["config"] for module in model.modules() if "config" in vars(module)]
    # `deepcopy` needs tensor data, which the fake tensors of a dry run lack.
    tensors = [*model.buffers(), *(each for each in attributes if isinstance(each, torch.Tensor))]
    copies = {id(each): each.clone() for each in tensors}
    stage = copy.deepcopy(model, copies | {id(each): each for each in shared})
    modules = dict(stage.named_modules(remove_duplicate=False))
    found.settings.add(modules)
    # One module may have a name in several stages.
    kept = {module for name, module in modules.items() if places[name] == number}
    units, first_names = [], {module: name for name, module in stage.named_modules()}
    uses = Counter(modules[name] for name in found.layers)
    for name in list(_units(stage, "", found.layers, set().union(*map(_ancestors, found.layers)))):
        parent, _, key = name.rpartition(".")
        module, remote = modules[name], places[name] != number and (name in found.layers or modules[name] not in kept)
        # A layer that is repeated in the list needs an identity for each place, one of which may end the stage.
        if (own := copy.copy(module) if remote and uses[module] > 1 else module) is not module:
            own._forward_pre_hooks = module._forward_pre_hooks.copy()
        ends_stage = found.layers.get(name, 0) > number
        units.append(Unit(first_names[module], own, modules[parent], key, remote, name in found.layers, ends_stage))
    for unit in units:
        if unit.remote:
            unit.parent._modules[unit.key] = Remote(unit.module)
        if unit.is_layer:
            _compile_alone(unit, modules)
    visible, tied = set(stage.modules()), {tie.names[0] for tie in found.ties if tie.stages[1] == number}
    run = Runner(stage, number, last, units)
    for name, module in modules.items():
        for key, tensor in _own_tensors(module):
            home, original = found.homes[join_path(name, key)]
            mine = home == number or original in tied or key in module._buffers
            if not (mine and module in visible):
                run.remove(module, key, original, tensor)
                if module not in kept:
                    # The stage that has the parameters saves these.
                    module._non_persistent_buffers_set = set(module._buffers)
    vars(stage).update(_runner=run, _layout=found)
    return stage
