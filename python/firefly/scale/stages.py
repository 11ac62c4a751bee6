"""Cuts a model into the stages of a pipeline, without its help.

What is cut is the model's list of layers: an `nn.Sequential`, or an `nn.ModuleList` that the model's own `forward`
goes through. Each stage is the whole model, with the names of its parameters, but holds only its own layers; the
first has what is computed before the list too, the last what comes after it. A stage runs the model's own `forward`:

* layers before its own are skipped, and what the stage before sent takes the place of their output;
* at the first layer after its own it leaves `forward`, with what that layer was to be given.

So every stage is given the batch, and computes for itself what needs no parameters: positions, masks, rotary
embeddings. One tensor goes from stage to stage. A model that needs more is refused at its first batch.
"""

import copy
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

from .plan import PlanError

__all__ = ["Call", "Tie", "balanced", "cut", "ties"]


@dataclass(frozen=True)
class Call:
    """One microbatch: what the model is called with, and what becomes of its output on the last stage."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    finish: Callable[[Any], Any]
    begin: Callable[[int], None] = lambda stage: None
    """Called with the stage's number before its forward pass: seeds random numbers."""
    checkpoint: bool = False
    """Keeps no activations, and computes them again for the backward pass."""


class Tie(NamedTuple):
    """One parameter that two stages have, under these names; their gradients add."""

    stages: tuple[int, int]
    names: tuple[str, str]


def cut(model: nn.Module, stages: int, mine: Sequence[int], balance: Sequence[int] | None = None) -> list[nn.Module]:
    """The stages `mine` of `stages`. They are called with what the stage before gave, if there is one, and `call=Call`.

    balance  how many layers each stage gets; by default such that the largest stage has as few bytes of parameters
             as can be
    """
    name, ends = _choose(model, stages, balance)
    found = _ties(model, name, ends)
    return [_stage(model, name, (0, *ends), stage, found) for stage in mine]


def ties(stage: nn.Module) -> list[Tie]:
    """The parameters that two stages of the model have that `stage` was cut from."""
    passage: Any = stage._passage
    return passage.ties


def _ties(model: nn.Module, name: str, ends: list[int]) -> list[Tie]:
    holders: dict[nn.Parameter, dict[int, str]] = {}
    modules = dict(model.named_modules(remove_duplicate=False))
    for owner, layer in _layer_of(modules, name).items():
        for key, param in modules[owner].named_parameters(recurse=False):
            holders.setdefault(param, {}).setdefault(bisect(ends, layer), f"{owner}.{key}".lstrip("."))
    found = []
    for names in holders.values():
        if len(names) > 2:
            raise PlanError(
                f"pp={len(ends)} does not fit {type(model).__name__}: more than two stages share one tensor: {', '.join(names.values())}"
            )
        if len(names) == 2:
            (one, first), (other, second) = sorted(names.items())
            found.append(Tie((one, other), (first, second)))
    return found


def balanced(weights: Sequence[int], parts: int) -> list[int]:
    """Where to cut a row of weights, so that the heaviest part is as light as can be: the end of each part."""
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


def _choose(model: nn.Module, stages: int, balance: Sequence[int] | None) -> tuple[str, list[int]]:
    """The name of the list to cut and the end of each stage in it: the list that spreads the parameters best."""
    found: list[tuple[int, int, str, list[int]]] = []
    modules = dict(model.named_modules(remove_duplicate=False))
    sizes = {
        name: sum(param.numel() * param.element_size() for param in module.parameters(recurse=False))
        for name, module in modules.items()
    }
    for name, module in modules.items():
        if not isinstance(module, nn.Sequential | nn.ModuleList) or len(module) < stages:
            continue
        if balance is not None:
            if len(balance) != stages or sum(balance) != len(module) or min(balance) < 1:
                continue
            return name, list(accumulate(balance))
        weights = [0] * len(module)
        for owner, layer in _layer_of(modules, name).items():
            weights[layer] += sizes[owner]
        ends = balanced(weights, stages)
        largest = max(sum(weights[begin:end]) for begin, end in zip([0, *ends], ends, strict=False))
        found.append((largest, len(found), name, ends))
    if not found:
        wanted = f"that matches balance={list(balance)}" if balance else f"of at least {stages} layers"
        raise PlanError(f"pp={stages} does not fit {type(model).__name__}: it has no Sequential or ModuleList {wanted}")
    return min(found)[2:]


def _layer_of(modules: dict[str, nn.Module], name: str) -> dict[str, int]:
    """For each module with parameters of its own: the layer in the list `name` that it goes with. What is made before
    the list goes with the first, what is made after it with the last."""
    layers = {key: at for at, key in enumerate(modules[name]._modules)}
    prefix = f"{name}." if name else ""
    place, found = 0, {}
    for owner, module in modules.items():
        if owner == name:
            place = len(layers) - 1
        if module._parameters:
            inside = owner.startswith(prefix) and owner != name
            found[owner] = layers[owner[len(prefix) :].partition(".")[0]] if inside else place
    return found


def _stage(model: nn.Module, name: str, ends: Sequence[int], number: int, found: list[Tie]) -> nn.Module:
    """A copy of the model that shares its parameters, as far as this stage needs them."""
    begin, end = ends[number : number + 2]
    # Groups cannot be copied, and modules may know theirs.
    groups = (ProcessGroup, DeviceMesh)
    attributes = [value for module in model.modules() for value in vars(module).values()]
    shared = [*model.parameters(), *(each for each in attributes if isinstance(each, groups))]
    # Python's copies of tensors want their data, which a model that is only checked has not.
    tensors = [*model.buffers(), *(each for each in attributes if isinstance(each, torch.Tensor))]
    copies = {id(each): each.clone() for each in tensors}
    stage = copy.deepcopy(model, copies | {id(each): each for each in shared})
    layers = stage.get_submodule(name)._modules
    last = list(layers)[end - 1]
    passage = _Passage(
        stage, number, layers[last], f"{name}.{last}".lstrip("."), receives=begin > 0, ends=end == len(layers)
    )
    passage.ties = found
    stage.__dict__["_passage"] = passage
    for at, (key, layer) in enumerate(layers.items()):
        if layer is not None and not begin <= at < end:
            layers[key] = _Elsewhere(layer, passage, enter=at == begin - 1, leave=at >= end)
    # The layers elsewhere have no parameters any more, so what is left outside of the stage lies around the list.
    modules = dict(stage.named_modules(remove_duplicate=False))
    for owner, at in _layer_of(modules, name).items():
        if not begin <= at < end:
            passage.absent.extend(_take_away(modules[owner], owner))
    return stage


class _Absent(NamedTuple):
    """A parameter that another stage has."""

    owner: nn.Module
    key: str
    shape: torch.Size
    dtype: torch.dtype
    name: str


def _take_away(owner: nn.Module, name: str) -> Iterator[_Absent]:
    """Takes a module's own parameters out of a stage."""
    for key, param in list(owner._parameters.items()):
        if param is not None:
            del owner._parameters[key]
            yield _Absent(owner, key, param.shape, param.dtype, f"{name}.{key}".lstrip("."))
    # The stage that has the parameters saves these.
    owner._non_persistent_buffers_set = set(owner._buffers)


class _Left(BaseException):
    """Ends the model's `forward` behind the stage's last layer. No `Exception`, which a model might catch."""


class _Elsewhere(nn.Module):
    """In the place of a layer that another stage has."""

    def __init__(self, layer: nn.Module, passage: "_Passage", enter: bool, leave: bool) -> None:
        super().__init__()
        # Models ask their layers for settings, such as the kind of attention.
        for key, value in vars(layer).items():
            if not key.startswith("_") and key not in ("forward", "training"):
                setattr(self, key, value)
        self._passage, self._enter, self._leave = passage, enter, leave

    def forward(self, hidden: Any, *_: Any, **__: Any) -> Any:
        if self._leave:
            self._passage.left = hidden
            raise _Left
        return self._passage.received if self._enter else hidden


class _Passage:
    """What a stage has for `forward`: enters and leaves the model's own. Its first run finds out whether the model can
    be cut there."""

    def __init__(self, stage: nn.Module, number: int, last: Any, name: str, receives: bool, ends: bool) -> None:
        self.forward, stage.forward, self.number = stage.forward, self.run, number
        self.model, self.last, self.name, self.receives, self.ends = type(stage).__name__, last, name, receives, ends
        self.absent: list[_Absent] = []
        self.ties: list[Tie] = []
        self.received: Any = None
        self.left: Any = None
        self.checked = False

    def run(self, *received: Any, call: Call) -> Any:
        call.begin(self.number)
        if self.checked and call.checkpoint:
            return checkpoint(self._through, received, call, use_reentrant=False)
        if self.checked:
            return self._through(received, call)
        zeros = self._fill_in(next(self.last.parameters(), torch.empty(0)).device)
        outputs: list[Any] = []
        watch = self.last.register_forward_hook(lambda module, inputs, output: outputs.append(output))
        try:
            output = self._through(received, call)
        finally:
            watch.remove()
        if not self.ends and not (isinstance(output, torch.Tensor) and len(outputs) == 1 and output is outputs[0]):
            raise PlanError(
                f"pp cannot split {self.model} after {self.name}: the layer's output must be one tensor that is passed "
                "unchanged to the next layer"
            )
        for variable in _variables(output):
            if variable in zeros:
                raise PlanError(
                    f"pp cannot split {self.model} at {self.name}: {zeros[variable]} is needed on both sides"
                )
        # Without gradients nothing is seen of what depends on what.
        self.checked = torch.is_grad_enabled()
        return output

    def _through(self, received: tuple[Any, ...], call: Call) -> Any:
        if self.receives:
            (self.received,) = received
        try:
            output = self.forward(*call.args, **call.kwargs)
            if not self.ends:
                raise PlanError(f"pp cannot split {self.model}: its forward does not call the layer after {self.name}")
            return call.finish(output)
        except _Left:
            return self.left
        finally:
            self.received = self.left = None

    def _fill_in(self, device: torch.device) -> dict[torch.Tensor, str]:
        """Gives the stage something in place of what it lacks, so that `forward` can compute what it then throws away.
        It takes no memory, and whatever depends on it can be recognized."""
        zeros = {}
        with torch.enable_grad():
            for owner, key, shape, dtype, name in self.absent:
                zero = torch.zeros((), dtype=dtype, device=device, requires_grad=dtype.is_floating_point)
                setattr(owner, key, zero.expand(shape))
                zeros[zero] = name
        return zeros


def _variables(output: Any) -> Iterator[torch.Tensor]:
    """What an output was computed from and has a gradient."""
    nodes = [each.grad_fn for each in tree_leaves(output) if isinstance(each, torch.Tensor) and each.grad_fn]
    seen = set(nodes)
    while nodes:
        node = nodes.pop()
        if hasattr(node, "variable"):
            yield node.variable
        following = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= following
        nodes.extend(following)
