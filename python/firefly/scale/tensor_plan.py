"""The choice of the matrices that tensor parallelism shards. It affects memory and traffic, but never the result."""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

from torch import nn

from .experts import MixtureOfExperts
from .paths import join_path
from .plan import PlanError

__all__ = ["is_transposed_linear", "parameter_dims", "shard_dims"]

OUTPUTS, INPUTS = 0, 1
# The styles of Hugging Face's `_tp_plan`. Others leave their module replicated.
_STYLES = {
    "colwise": OUTPUTS,
    "colwise_rep": OUTPUTS,
    "colwise_gather_output": OUTPUTS,
    "rowwise": INPUTS,
    "rowwise_rep": INPUTS,
    "rowwise_split_input": INPUTS,
}
_VALUE_PROJECTIONS = ("v", "value", "v_proj", "wv")


def is_transposed_linear(module: nn.Module) -> bool:
    """Returns whether a module is GPT-2's `Conv1D`, a linear layer whose weight has the shape (inputs, outputs)."""
    return type(module).__name__ == "Conv1D" and hasattr(module, "nf")


def shard_dims(model: nn.Module, ranks: int) -> dict[str, int]:
    """Returns the modules to shard, and whether by `OUTPUTS` or by `INPUTS`.

    A module can declare this in `tp_plan` or Hugging Face's `_tp_plan`, which map name patterns to "colwise" or
    "rowwise". Otherwise a module's last matrix is sharded by inputs and its others by outputs, so that no
    communication is needed between them.
    """
    declared: set[str] = set()
    dims = dict(_search(model, "", declared))
    if not dims:
        raise PlanError(f"tp={ranks} does not fit {type(model).__name__}: it has no linear layer to shard")
    lengths = {name: _shape(model.get_submodule(name))[dim] for name, dim in dims.items()}
    small = [name for name, length in lengths.items() if length < ranks]
    if refused := small if len(small) == len(dims) else [name for name in small if name in declared]:
        path = join_path(refused[0], "weight")
        raise PlanError(f"tp={ranks} does not fit {path}: the dimension to shard has size {lengths[refused[0]]}")
    # A small matrix, such as a head with one output, stays replicated.
    return {name: dim for name, dim in dims.items() if name not in small}


def parameter_dims(model: nn.Module, ranks: int) -> dict[str, int]:
    """Returns the sharded dimension of each sharded parameter. All names of a tied parameter get the same one."""
    dims: dict[nn.Parameter, int] = {}
    for name, dim in shard_dims(model, ranks).items():
        module = model.get_submodule(name)
        dims.setdefault(module.get_parameter("weight"), 1 - dim if is_transposed_linear(module) else dim)
        if dim == OUTPUTS and isinstance(bias := getattr(module, "bias", None), nn.Parameter):
            dims.setdefault(bias, 0)
    return {name: dims[param] for name, param in model.named_parameters(remove_duplicate=False) if param in dims}


def _search(module: nn.Module, path: str, declared: set[str], width: int = 0) -> Iterator[tuple[str, int]]:
    if isinstance(module, MixtureOfExperts) or hasattr(type(module), "get_base_layer"):
        return
    # Narrow embeddings are per-head tables, such as T5's position bias.
    width = width or max((each.embedding_dim for each in module.modules() if isinstance(each, nn.Embedding)), default=0)
    # Wrappers such as PEFT's forward attribute look-ups to the model, whose names have another prefix.
    plans = {
        key: getattr(module, key) for key in ("tp_plan", "_tp_plan") if key in vars(module) or key in dir(type(module))
    }
    if plan := plans.get("tp_plan") or plans.get("_tp_plan"):
        # A Hugging Face plan also names layers that only other configurations have.
        strict = "_tp_plan" not in plans
        dims = dict(_from_plan(module, path, plan, strict))
        if strict:
            declared.update(dims)
        else:
            dims = {name: OUTPUTS for name, each in _matrices(module, path) if _is_wide_embedding(each, width)} | dims
        yield from dims.items()
        return
    children = {key: _base(child, join_path(path, key)) for key, child in module.named_children()}
    linears = [key for key, (_, child) in children.items() if _is_linear(child)]
    for index, key in enumerate(linears):
        name, child = children[key]
        if isinstance(module, nn.Sequential):
            yield name, INPUTS if index % 2 else OUTPUTS
        elif len(linears) > 1:
            yield name, INPUTS if key == linears[-1] and key not in _VALUE_PROJECTIONS else OUTPUTS
        else:
            # BERT and ViT keep the second matrix of a pair in a module of its own.
            yield name, INPUTS if path.rpartition(".")[2] == "output" else OUTPUTS
    yield from ((name, OUTPUTS) for name, child in children.values() if _is_wide_embedding(child, width))
    for key, child in module.named_children():
        yield from _search(child, join_path(path, key), declared, width)


def _from_plan(model: nn.Module, path: str, plan: Mapping[str, Any], strict: bool) -> Iterator[tuple[str, int]]:
    names = [name for name, _ in _matrices(model, "")]
    for pattern, style in plan.items():
        if isinstance(style, str) and style in _STYLES:
            matching = [name for name in names if fnmatchcase(name.removesuffix(".base_layer"), pattern)]
            if strict and not matching:
                raise PlanError(
                    f"tp: the model's tp_plan names {pattern!r}, but no linear layer or embedding has this name"
                )
            yield from ((join_path(path, name), _STYLES[style]) for name in matching)


def _matrices(model: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
    """Yields the linear layers and embeddings, except those of Firefly's expert layers."""
    if _is_linear(model) or _is_embedding(model):
        yield path, model
    elif not isinstance(model, MixtureOfExperts):
        for key, child in model.named_children():
            yield from _matrices(child, join_path(path, key))


def _base(module: nn.Module, name: str) -> tuple[str, nn.Module]:
    """Returns the layer inside a PEFT adapter. The adapter's own small matrices stay replicated."""
    base = module._modules.get("base_layer")
    return (name, module) if base is None else _base(base, f"{name}.base_layer")


def _is_linear(module: nn.Module) -> bool:
    return (isinstance(module, nn.Linear) or is_transposed_linear(module)) and "weight" in module._parameters


def _is_embedding(module: Any) -> bool:
    return isinstance(module, nn.Embedding) and module.max_norm is None and "weight" in module._parameters


def _is_wide_embedding(module: Any, width: int) -> bool:
    return _is_embedding(module) and 2 * module.embedding_dim > width


def _shape(module: nn.Module) -> tuple[int, ...]:
    shape = tuple(module.get_parameter("weight").shape)
    return shape[::-1] if is_transposed_linear(module) else shape
