"""Pipeline stages of an unmodified model.

The model is split along its list of layers: an `nn.Sequential`, or a container that the model's `forward` iterates
over. Each stage is a copy of the full model with the original parameter names, but holds only its own layers. The first
stage also holds the modules before the list, and the last stage those after it. A stage runs the model's `forward`:

* Earlier layers are skipped, and the previous stage's activation replaces their output.
* The first later layer ends `forward`, and its input becomes the stage's output.

Every stage therefore gets the batch, and computes whatever needs no parameters: positions, masks, rotary embeddings.
One tensor passes between stages. A model that needs more is rejected at its first batch.
"""

import copy
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

from .layers import is_layer_list
from .plan import PlanError

__all__ = ["Call", "Tie", "balanced", "check_call", "split", "ties"]

# With these settings, Hugging Face models collect a tensor from every layer.
_COLLECTED_OUTPUTS = ("output_router_logits", "output_hidden_states", "output_attentions")


@dataclass(frozen=True)
class Call:
    """One microbatch: the model's arguments, and the function that the last stage applies to the output."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    finish: Callable[[Any], Any]
    begin: Callable[[int], None] = lambda stage: None
    """Seeds random numbers. It is called with the stage's index before the forward pass."""
    autocast: Callable[[], AbstractContextManager[Any]] = nullcontext
    """Creates the context of the forward pass."""
    checkpoint: bool = False
    """Whether activations are recomputed in the backward pass."""


class Tie(NamedTuple):
    """A parameter that two stages share, with its name in each. Their gradients are summed."""

    stages: tuple[int, int]
    names: tuple[str, str]


def split(model: nn.Module, stages: int, mine: Sequence[int], balance: Sequence[int] | None = None) -> list[nn.Module]:
    """Returns the stages with indices `mine`. Call each with the previous stage's output, if any, and `call=Call`.

    balance  the number of layers per stage; by default the split that minimises the largest stage's parameter bytes
    """
    name, ends = _choose(model, stages, balance)
    found = _ties(model, name, ends)
    return [_stage(model, name, (0, *ends), stage, found) for stage in mine]


def ties(stage: nn.Module) -> list[Tie]:
    """Returns all tied parameters of the model that `stage` belongs to."""
    runner: Any = stage._runner
    return runner.ties


def check_call(stage: nn.Module, call: Call) -> None:
    """Rejects a call that asks for results of all layers. Every rank can tell, before any of them waits."""
    runner: Any = stage._runner
    for setting in _COLLECTED_OUTPUTS:
        if call.kwargs.get(setting, getattr(getattr(stage, "config", None), setting, None)):
            raise PlanError(
                f"pp cannot split {runner.model} with {setting}: the last stage would see only its own layers. "
                f"Set {setting}=False, or use a plan without pp"
            )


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


def _choose(model: nn.Module, stages: int, balance: Sequence[int] | None) -> tuple[str, list[int]]:
    """Returns the name of the layer list that balances the parameters best, and the end of each stage in it."""
    found: list[tuple[int, int, str, list[int]]] = []
    modules = dict(model.named_modules(remove_duplicate=False))
    sizes = {
        name: sum(param.numel() * param.element_size() for param in module.parameters(recurse=False))
        for name, module in modules.items()
    }
    for name, module in modules.items():
        if not is_layer_list(module) or len(module._modules) < stages:
            continue
        if balance is not None:
            if len(balance) != stages or sum(balance) != len(module._modules) or min(balance) < 1:
                continue
            return name, list(accumulate(balance))
        weights = [0] * len(module._modules)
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
    """Maps each module with parameters to a layer of the list `name`. Modules before the list map to the first
    layer, and modules after it to the last."""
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
    """Returns a copy of the model that shares the parameters of this stage."""
    begin, end = ends[number : number + 2]
    # Modules may refer to process groups, which cannot be copied.
    groups = (ProcessGroup, DeviceMesh)
    attributes = [value for module in model.modules() for value in vars(module).values()]
    shared = [*model.parameters(), *(each for each in attributes if isinstance(each, groups))]
    # `deepcopy` needs tensor data, which the fake tensors of a dry run lack.
    tensors = [*model.buffers(), *(each for each in attributes if isinstance(each, torch.Tensor))]
    copies = {id(each): each.clone() for each in tensors}
    stage = copy.deepcopy(model, copies | {id(each): each for each in shared})
    layers = stage.get_submodule(name)._modules
    last = list(layers)[end - 1]
    runner = _StageRunner(
        stage, number, layers[last], f"{name}.{last}".lstrip("."), receives=begin > 0, ends=end == len(layers)
    )
    runner.ties = found
    stage.__dict__["_runner"] = runner
    for at, (key, layer) in enumerate(layers.items()):
        if layer is not None and not begin <= at < end:
            layers[key] = _RemoteLayer(layer, runner, enter=at == begin - 1, leave=at >= end)
    # Remote layers have no parameters now, so the remaining foreign ones are before or after the list.
    modules = dict(stage.named_modules(remove_duplicate=False))
    positions = _layer_of(modules, name)
    # One module may have a name on each side of the list.
    kept = {modules[owner] for owner, at in positions.items() if begin <= at < end}
    for owner in positions:
        if modules[owner] not in kept:
            runner.absent.extend(_remove_parameters(modules[owner], owner))
    return stage


class _RemoteParameter(NamedTuple):
    """A parameter that another stage has."""

    owner: nn.Module
    key: str
    shape: torch.Size
    dtype: torch.dtype
    name: str


def _remove_parameters(owner: nn.Module, name: str) -> Iterator[_RemoteParameter]:
    """Removes a module's own parameters from a stage."""
    for key, param in list(owner._parameters.items()):
        if param is not None:
            del owner._parameters[key]
            yield _RemoteParameter(owner, key, param.shape, param.dtype, f"{name}.{key}".lstrip("."))
    # The stage that has the parameters saves these.
    owner._non_persistent_buffers_set = set(owner._buffers)


class _StageExit(BaseException):
    """Ends the model's `forward` after the stage's last layer. It is not an `Exception`, which a model might catch."""


class _RemoteLayer(nn.Module):
    """A placeholder for a layer of another stage."""

    def __init__(self, layer: nn.Module, runner: "_StageRunner", enter: bool, leave: bool) -> None:
        super().__init__()
        # Models read settings from their layers, such as the attention type.
        for key, value in vars(layer).items():
            if not key.startswith("_") and key not in ("forward", "training"):
                setattr(self, key, value)
        self._runner, self._enter, self._leave = runner, enter, leave

    def forward(self, hidden: Any, *_: Any, **__: Any) -> Any:
        if self._leave:
            self._runner.left = hidden
            raise _StageExit
        return self._runner.received if self._enter else hidden


class _StageRunner:
    """A stage's `forward`, which enters and leaves the model's own. The first run checks that the split is valid."""

    def __init__(self, stage: nn.Module, number: int, last: Any, name: str, receives: bool, ends: bool) -> None:
        self.forward, stage.forward, self.number = stage.forward, self.run, number
        self.model, self.last, self.name, self.receives, self.ends = type(stage).__name__, last, name, receives, ends
        self.stage = stage
        self.absent: list[_RemoteParameter] = []
        self.ties: list[Tie] = []
        self.received: Any = None
        self.left: Any = None
        self.checked = False

    def run(self, *received: Any, call: Call) -> Any:
        call.begin(self.number)
        if self.checked and call.checkpoint:
            return checkpoint(self._forward, received, call, use_reentrant=False)
        if self.checked:
            return self._forward(received, call)
        zeros = self._substitute_zeros(next(self.last.parameters(), torch.empty(0)).device)
        outputs: list[Any] = []
        arguments: list[tuple[Any, int]] = []
        hooks = [
            self.last.register_forward_hook(lambda module, inputs, output: outputs.append(output)),
            self.last.register_forward_pre_hook(
                lambda module, *given: arguments.append((given, _count_activations(given))), with_kwargs=True
            ),
        ]
        try:
            output = self._forward(received, call)
        finally:
            for hook in hooks:
                hook.remove()
        if not self.ends:
            self._refuse_side_outputs(arguments)
        if not self.ends and not (isinstance(output, torch.Tensor) and len(outputs) == 1 and output is outputs[0]):
            raise PlanError(
                f"pp cannot split {self.model} after {self.name}: the layer's output must be one tensor that is passed "
                "unchanged to the next layer"
            )
        for variable in _leaves(output):
            if variable in zeros:
                raise PlanError(
                    f"pp cannot split {self.model} at {self.name}: {zeros[variable]} is needed on both sides"
                )
        # Dependencies are visible only with gradients enabled.
        self.checked = torch.is_grad_enabled()
        return output

    def _refuse_side_outputs(self, arguments: list[tuple[Any, int]]) -> None:
        """Auxiliary losses that layers leave in attributes or arguments would never reach the last stage."""
        places = [
            f"{name}.{key}".lstrip(".")
            for name, module in self.stage.named_modules()
            for key, value in vars(module).items()
            # Weight normalisation and pruning keep a computed weight, and `absent` are stand-ins.
            if key not in ("weight", "bias") and not any(each[:2] == (module, key) for each in self.absent)
            if _count_activations(value)
        ]
        places += [f"an argument of {self.name}" for given, count in arguments if _count_activations(given) > count]
        if places:
            raise PlanError(
                f"pp cannot split {self.model}: {places[0]} keeps a result, such as an auxiliary loss, that later "
                "stages would not see. Detach it if it is only for logging, or use a plan without pp"
            )

    def _forward(self, received: tuple[Any, ...], call: Call) -> Any:
        if self.receives:
            (self.received,) = received
        try:
            with call.autocast():
                output = self.forward(*call.args, **call.kwargs)
                if not self.ends:
                    raise PlanError(
                        f"pp cannot split {self.model}: its forward does not call the layer after {self.name}"
                    )
                return call.finish(output)
        except _StageExit:
            return self.left
        finally:
            self.received = self.left = None

    def _substitute_zeros(self, device: torch.device) -> dict[torch.Tensor, str]:
        """Substitutes zeros for remote parameters, so that `forward` can compute values that it then discards. The
        zeros take no memory, and reveal any result that depends on them."""
        zeros = {}
        with torch.enable_grad():
            for owner, key, shape, dtype, name in self.absent:
                zero = torch.zeros((), dtype=dtype, device=device, requires_grad=dtype.is_floating_point)
                setattr(owner, key, zero.expand(shape))
                zeros[zero] = name
        return zeros


def _count_activations(tree: Any) -> int:
    return sum(isinstance(each, torch.Tensor) and each.grad_fn is not None for each in tree_leaves(tree))


def _leaves(output: Any) -> Iterator[torch.Tensor]:
    """Yields the leaf tensors that an output's gradient reaches."""
    nodes = [each.grad_fn for each in tree_leaves(output) if isinstance(each, torch.Tensor) and each.grad_fn]
    seen = set(nodes)
    while nodes:
        node = nodes.pop()
        if hasattr(node, "variable"):
            yield node.variable
        following = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= following
        nodes.extend(following)
