"""Tensor parallelism for any module: parameters become DTensors, and what is computed from them too.

A DTensor behaves as the whole tensor, so the result does not depend on which matrices are cut, and how; only memory and
traffic do. What torch cannot compute on DTensors is an error of torch's that names the operation.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from functools import wraps
from traceback import walk_tb
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_module, distribute_tensor
from torch.distributed.tensor import _random as dtensor_random
from torch.distributed.tensor._dtensor_spec import DTensorSpec
from torch.distributed.tensor._op_schema import OpSchema
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.experimental import implicit_replication, register_sharding
from torch.utils._pytree import tree_leaves, tree_map_only

from .plan import PlanError
from .tree import map_tensors, tensors

__all__ = [
    "explain_errors",
    "full_tensors",
    "keep_ties",
    "parallelize",
    "place_gradients",
    "replicate_inputs",
    "shard_dims",
]

# The words of Hugging Face's `_tp_plan`, and ours.
_WORDS = {"colwise": 0, "colwise_rep": 0, "colwise_gather_output": 0, "rowwise": 1, "rowwise_rep": 1}

# Of torch's layers with parameters, those that can compute each place in a sequence for itself.
_TAKE_PIECES = (nn.Linear, nn.Embedding, nn.LayerNorm, nn.RMSNorm)


def shard_dims(model: nn.Module, ranks: int) -> dict[str, int]:
    """Which dimension of the weight is cut, for the matrices that are: 0, by outputs, or 1, by inputs.

    A model may say so itself: `tp_plan`, or Hugging Face's `_tp_plan`, has names of modules, with `*` for any number,
    and "colwise" or "rowwise". Else it follows from the structure: what one module computes with several matrices ends
    in one that is cut by inputs, so that nothing is exchanged between them.
    """
    given = getattr(model, "tp_plan", None) or getattr(model, "_tp_plan", None)
    cuts = _given(model, given) if given else _found(model)
    # A pipeline's stage has layers whose parameters are elsewhere.
    cuts = {name: dim for name, dim in cuts.items() if "weight" in model.get_submodule(name)._parameters}
    if not cuts:
        raise PlanError(f"tp={ranks} does not fit {type(model).__name__}: it has no linear layer to shard")
    lengths = {name: model.get_submodule(name).get_parameter("weight").shape[dim] for name, dim in cuts.items()}
    small = [name for name, length in lengths.items() if length < ranks]
    if small and (given or len(small) == len(cuts)):
        path = f"{small[0]}.weight".lstrip(".")
        raise PlanError(f"tp={ranks} does not fit {path}: the dimension to shard has size {lengths[small[0]]}")
    # Each rank has all of a head with a single output, for instance.
    return {name: dim for name, dim in cuts.items() if name not in small}


def _found(model: nn.Module) -> dict[str, int]:
    cuts: dict[str, int] = {}
    for prefix, module in model.named_modules():
        own = [name for name, child in module.named_children() if isinstance(child, nn.Linear)]
        for at, name in enumerate(own):
            by_inputs = at % 2 == 1 if isinstance(module, nn.Sequential) else at > 0 and name == own[-1]
            cuts[f"{prefix}.{name}".lstrip(".")] = int(by_inputs)
        cuts |= {
            f"{prefix}.{name}".lstrip("."): 0
            for name, child in module.named_children()
            if isinstance(child, nn.Embedding) and child.max_norm is None
        }
    return cuts


def _given(model: nn.Module, given: dict[str, Any]) -> dict[str, int]:
    cuts: dict[str, int] = {}
    names = [name for name, module in model.named_modules() if isinstance(module, (nn.Linear, nn.Embedding))]
    for pattern, word in given.items():
        if word not in _WORDS:
            continue
        matching = [name for name in names if fnmatchcase(name, pattern)]
        if not matching:
            raise PlanError(
                f"tp: the model's tp_plan names {pattern!r}, but no linear layer or embedding has this name"
            )
        cuts |= dict.fromkeys(matching, _WORDS[word])
    return cuts


def parallelize(model: nn.Module, mesh: DeviceMesh, cuts: dict[str, int]) -> None:
    """Makes the parameters and buffers of `model` DTensors on `mesh`. Between the cut matrices, the ranks share the
    sequence: of tensors with more than two dimensions the second one."""
    _enable(mesh)

    def partition(name: str, module: nn.Module, mesh: DeviceMesh) -> None:
        for own, param in list(module.named_parameters(recurse=False)):
            if not isinstance(param, DTensor):
                module.register_parameter(own, _cut(param, mesh, cuts.get(name)))

    with keep_ties(model):
        distribute_module(model, mesh, partition)
    for module in model.modules():
        own = next(module.parameters(recurse=False), None) is not None
        if own and type(module).__module__.startswith("torch.nn.") and not isinstance(module, _TAKE_PIECES):
            # Convolutions and torch's own attention, for instance, are wrong or fail on some pieces.
            module.register_forward_pre_hook(
                lambda module, args, kwargs: _redistribute((args, kwargs), mesh, None), with_kwargs=True
            )
    for name in cuts:
        module = model.get_submodule(name)
        # One that stands twice is cut as in its first place.
        weight = module.get_parameter("weight")
        if isinstance(module, nn.Linear) and isinstance(weight, DTensor) and weight.placements == (Shard(0),):
            module.register_forward_pre_hook(lambda module, inputs: _add_gradients(_redistribute(inputs, mesh, None)))
        else:
            module.register_forward_hook(lambda module, inputs, output: _redistribute(output, mesh, 1))


def _cut(param: nn.Parameter, mesh: DeviceMesh, dim: int | None) -> nn.Parameter:
    # A bias goes with the outputs. The ranks have the same weights: nothing is sent.
    placement = Replicate() if dim is None or dim >= param.ndim else Shard(dim)
    tensor = distribute_tensor(param.detach(), mesh, [placement], src_data_rank=None)
    return nn.Parameter(tensor, param.requires_grad)


def _redistribute(tree: Any, mesh: DeviceMesh, dim: int | None) -> Any:
    """Makes the tensors whole on each rank, or cuts those that have a dimension besides `dim` and the last."""

    def one(tensor: DTensor) -> DTensor:
        cut = dim is not None and tensor.ndim > dim + 1
        return tensor.redistribute(mesh, [Shard(dim) if cut and dim is not None else Replicate()])

    return tree_map_only(DTensor, one, tree)


def _add_gradients(tree: Any) -> Any:
    """Each rank has a part of the gradient of what a matrix cut by outputs was given; it goes on as their sum. torch
    would cut the sum by samples where that moves less, and fail at the next layer if the ranks do not divide them."""

    def add(gradient: DTensor) -> DTensor:
        partial = any(placement.is_partial() for placement in gradient.placements)
        return gradient.redistribute(placements=[Replicate()] * len(gradient.placements)) if partial else gradient

    for tensor in tensors(tree):
        if tensor.requires_grad:
            tensor.register_hook(add)
    return tree


def explain_errors(model: nn.Module, ranks: int) -> None:
    """Where torch cannot go on with a tensor that is cut, the error says which layer and setting do not fit."""
    forward = model.forward

    @wraps(forward)
    def explained(*args: Any, **kwargs: Any) -> Any:
        try:
            return forward(*args, **kwargs)
        except (RuntimeError, NotImplementedError) as error:
            text = str(error).partition("\n")[0]
            if not any(word in str(error).lower() for word in ("shard", "dtensor", "view size")):
                raise
            names = {id(module): name for name, module in model.named_modules()}
            layers = (frame.f_locals.get("self") for frame, _ in walk_tb(error.__traceback__))
            *_, layer = (names[id(layer)] for layer in layers if id(layer) in names)
            raise PlanError(f"tp={ranks} does not fit {layer or type(model).__name__}: {text}") from error

    model.forward = explained  # type: ignore[method-assign]


def place_gradients(model: nn.Module) -> None:
    """Gradients come out of backward() cut in whatever way; here they are brought into that of their parameter."""

    def place(param: torch.Tensor) -> None:
        if isinstance(param, DTensor) and isinstance(param.grad, DTensor):
            param.grad = param.grad.redistribute(placements=param.placements)

    for param in model.parameters():
        if param.requires_grad:
            param.register_post_accumulate_grad_hook(place)


def replicate_inputs(model: nn.Module, mesh: DeviceMesh) -> None:
    """What another model has made, and learns from, gets an ordinary gradient."""

    def one(tensor: torch.Tensor) -> torch.Tensor:
        mixed = tensor.requires_grad and not isinstance(tensor, DTensor)
        return DTensor.from_local(tensor, mesh, [Replicate()]) if mixed else tensor

    def given(model: nn.Module, args: Any, kwargs: Any) -> Any:
        learns = any(tensor.requires_grad for tensor in tensors((args, kwargs)))
        return map_tensors(one, (args, kwargs)) if learns else None

    model.register_forward_pre_hook(given, with_kwargs=True)


def full_tensors(tree: Any) -> Any:
    """`tree` with ordinary tensors in place of DTensors."""
    return map_tensors(lambda tensor: tensor.full_tensor() if isinstance(tensor, DTensor) else tensor, tree)


@contextmanager
def keep_ties(module: nn.Module) -> Iterator[None]:
    """What was one parameter under several names before is so afterwards."""
    names: dict[int, list[str]] = {}
    for name, param in module.named_parameters(remove_duplicate=False):
        names.setdefault(id(param), []).append(name)
    yield
    for first, *others in names.values():
        for name in others:
            owner, _, own = name.rpartition(".")
            module.get_submodule(owner).register_parameter(own, module.get_parameter(first))


_for_good = ExitStack()


def _enable(mesh: DeviceMesh) -> None:
    """What DTensors lack by default. It stays, since `backward()` needs it as well."""
    operations = DTensor._op_dispatcher
    if operations._allow_implicit_replication:
        return
    # Ranks that differ in `tp` alone have the same batch, and make the same positions and masks of it.
    _for_good.enter_context(implicit_replication())
    # torch guesses how to compute pieces where it has no rule, and guesses wrong where sizes count: `mse_loss`, for one,
    # would divide its gradient by the size of a piece. Those operations get whole tensors.
    operations.sharding_propagator.decomp_strategy._get_candidate_placements = _whole_alone  # type: ignore
    if mesh.device_type == "cpu":
        dtensor_random._rng_tracker = _Random()  # type: ignore[assignment]
        _attention_on_cpu()


def _whole_alone(schema: OpSchema) -> list[tuple[Any, ...]]:
    given = tree_leaves([*schema.args_schema, *schema.kwargs_schema.values()])
    return [tuple(Replicate() if isinstance(each, DTensorSpec) else None for each in given)]


class _Random:
    """Random operators on the CPU: the ranks' generators stay alike, and parts of a tensor get numbers of their own."""

    distribute_region_enabled = True

    @contextmanager
    def _distribute_region(self, spec: Any, generator: torch.Generator | None = None) -> Iterator[None]:
        theirs, ours = generator or torch.default_generator, torch.default_generator
        word = int(torch.randint(1 << 62, (), generator=theirs))
        after = ours.get_state()
        _, offset = compute_local_shape_and_global_offset(spec.shape, spec.mesh, spec.placements)
        ours.manual_seed(word ^ hash(tuple(offset)) & ((1 << 62) - 1))
        try:
            yield
        finally:
            ours.set_state(after)


def _attention_on_cpu() -> None:
    """torch can cut attention on devices only. Here, too, each rank has some samples or some heads."""
    aten = torch.ops.aten

    def cuts(outputs: int, inputs: int, mask: Any) -> list[tuple[list, list]]:
        ways = []
        for placement in (Replicate(), Shard(0), Shard(1)):
            of_mask = placement
            # A mask may be the same for all samples or heads.
            if isinstance(placement, Shard) and mask is not None and (mask.ndim < 4 or mask.shape[placement.dim] == 1):
                of_mask = Replicate()
            masks = [] if mask is None else [of_mask]
            ways.append(([placement] * outputs, [placement] * inputs + masks))
        return ways

    @register_sharding(aten._scaled_dot_product_flash_attention_for_cpu.default)
    def forward(query, key, value, dropout=0.0, causal=False, *, attn_mask=None, scale=None):  # type: ignore
        return cuts(2, 3, attn_mask)

    @register_sharding(aten._scaled_dot_product_flash_attention_for_cpu_backward.default)
    def backward(grad, query, key, value, out, sums, dropout, causal, *, attn_mask=None, scale=None):  # type: ignore
        return cuts(3, 6, attn_mask)
