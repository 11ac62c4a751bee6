"""The layers of a model: the units that are initialised, gathered and recomputed one at a time."""

from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from torch import nn

from .experts import MixtureOfExperts
from .plan import PlanError

__all__ = ["find_layers", "is_layer_list"]

# A smaller layer is gathered together with the module around it.
_MIN_LAYER_FRACTION = 1 / 1000


def is_layer_list(module: nn.Module) -> bool:
    """Returns whether a module is a container of layers. A `ModuleDict` of a few named parts or heads is not."""
    if isinstance(module, nn.ModuleDict):
        numbered = all(any(map(str.isdigit, key)) for key in module)
        return numbered or (len(module) > 2 and len({type(child) for child in module.values()}) == 1)
    return isinstance(module, nn.ModuleList | nn.Sequential)


def find_layers(model: nn.Module, patterns: Sequence[str] | None = None) -> list[str]:
    """Returns the names of the outermost modules that match `patterns`, or by default of the outermost list items.

    A layer that shares parameters with other modules is left out, because they must be gathered for all users."""
    uses = Counter(id(param) for _, param in model.named_parameters(remove_duplicate=False))
    minimum = sum(param.numel() for param in model.parameters()) * _MIN_LAYER_FRACTION if patterns is None else 0

    kinds = {type(item) for module in model.modules() if is_layer_list(module) for item in module.children()}

    def candidates(prefix: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
        for key, child in module.named_children():
            name = f"{prefix}{key}"
            if patterns is None:
                matches = is_layer_list(module) or (type(child) in kinds and _is_block(child))
            else:
                matches = any(fnmatchcase(name, pattern) for pattern in patterns)
            if matches and not isinstance(child, nn.ModuleList | nn.ModuleDict):
                yield name, child
            elif patterns is not None or not _is_indivisible(child):
                yield from candidates(f"{name}.", child)

    found = [] if patterns is None and _is_indivisible(model) else list(candidates("", model))
    for pattern in patterns or ():
        if not any(fnmatchcase(name, pattern) for name, _ in found):
            raise PlanError(f"layers: {pattern!r} matches no layer of {type(model).__name__}; see named_modules()")
    names = []
    for name, layer in found:
        own = Counter(id(param) for _, param in layer.named_parameters(remove_duplicate=False))
        size = sum(param.numel() for param in layer.parameters())
        if size and size >= minimum and all(uses[param] == count for param, count in own.items()):
            names.append(name)
    return names


def _is_block(module: nn.Module) -> bool:
    """A layer outside the list, such as a multi-token prediction block, has lists of its own that are no layers."""
    return not is_layer_list(module) and any(map(is_layer_list, module.modules()))


def _is_indivisible(module: nn.Module) -> bool:
    """Each rank has other experts, and with LayerDrop skips other layers, so they cannot be gathered one by one."""
    return isinstance(module, MixtureOfExperts) or bool(vars(module).get("layerdrop"))
