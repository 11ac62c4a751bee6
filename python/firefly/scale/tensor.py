"""Tensor and context parallelism for any module: its parameters and activations become DTensors.

A DTensor behaves like the full tensor, so the result does not depend on which matrices are sharded. Between matrices,
the ranks divide the sequence. Context parallelism is the case in which no matrix is sharded.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from traceback import walk_tb
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard, distribute_tensor, zeros
from torch.nn import functional
from torch.utils._pytree import tree_leaves, tree_map_only

from .methods import wrap_method
from .plan import PlanError
from .tensor_ops import enable, from_shard, sequence_placement
from .tensor_plan import is_transposed_linear
from .tree import map_tensors, tensors

__all__ = ["explain_errors", "full_tensors", "keep_ties", "parallelize", "place_gradients", "replicate_inputs"]

# torch's layers with parameters that compute each position of a sequence independently.
_POSITIONWISE = (nn.Linear, nn.Embedding, nn.LayerNorm, nn.RMSNorm)


def parallelize(model: nn.Module, prefix: str, mesh: DeviceMesh, dims: Mapping[str, int]) -> None:
    """Turns the remaining plain parameters and buffers of `model` into DTensors on `mesh`.

    prefix  the name of `model` in the full model
    dims    the sharded dimension by parameter name; if empty, linear layers divide the sequence instead
    """
    enable(mesh)
    with keep_ties(model):
        for name, module in model.named_modules(prefix=prefix):
            for key, buffer in module._buffers.items():
                if buffer is not None and not isinstance(buffer, DTensor):
                    module._buffers[key] = _as_dtensor(buffer, mesh)
            plain = {
                key: param for key, param in module.named_parameters(recurse=False) if not isinstance(param, DTensor)
            }
            for key, param in plain.items():
                dim = dims.get(f"{name}.{key}".lstrip("."))
                # All ranks have the same weights, so nothing is sent.
                placement = Replicate() if dim is None else Shard(dim)
                tensor = distribute_tensor(param.detach(), mesh, [placement], src_data_rank=None)
                module.register_parameter(key, nn.Parameter(tensor, param.requires_grad))
            if "weight" in plain and (type(module).forward is nn.Linear.forward or is_transposed_linear(module)):
                module.forward = partial(_linear, module, mesh)  # type: ignore[method-assign]
            elif plain and type(module).__module__.startswith("torch.nn.") and not isinstance(module, _POSITIONWISE):
                # Normalisation over the batch and torch's own attention, for example, are wrong or fail on shards.
                module.register_forward_pre_hook(_replicate_arguments, with_kwargs=True)


def _linear(module: Any, mesh: DeviceMesh, input: torch.Tensor) -> torch.Tensor:
    """Multiplies local shards. DTensor's own rules would flatten the sharded sequence, and gather it."""
    inputs, weight, bias = _as_dtensor(input, mesh), module.weight, module.bias
    transposed = is_transposed_linear(module)
    shape = (*inputs.shape[:-1], weight.shape[int(transposed)])
    sequence = sequence_placement(shape, mesh.size())

    def local(tensor: DTensor, placement: Placement, gradient: Placement | None = None) -> torch.Tensor:
        return tensor.redistribute(placements=[placement]).to_local(grad_placements=[gradient or placement])

    def product(left: torch.Tensor, right: torch.Tensor, offset: torch.Tensor | None = None) -> torch.Tensor:
        return functional.linear(left, right.t() if transposed else right, offset)

    (placement,) = weight.placements
    if placement.is_replicate():
        gradient = Replicate() if sequence.is_replicate() else Partial()
        offset = None if bias is None else local(bias, Replicate(), gradient)
        result = product(local(inputs, sequence), weight.to_local(grad_placements=[gradient]), offset)
        return from_shard(result, mesh, sequence, shape)
    if placement.dim == int(transposed):
        offset = None if bias is None else local(bias, Shard(0))
        result = product(local(inputs, Replicate(), Partial()), weight.to_local(), offset)
        return from_shard(result, mesh, Shard(len(shape) - 1), shape)
    result = product(local(inputs, Shard(len(shape) - 1)), weight.to_local())
    result = from_shard(result, mesh, Partial(), shape).redistribute(placements=[sequence])
    return result if bias is None else result + bias.to(result.dtype)


def _as_dtensor(tensor: torch.Tensor, mesh: DeviceMesh) -> DTensor:
    return tensor if isinstance(tensor, DTensor) else DTensor.from_local(tensor, mesh, [Replicate()])


def _replicate_arguments(module: nn.Module, args: Any, kwargs: Any) -> Any:
    return tree_map_only(DTensor, lambda tensor: tensor.redistribute(placements=[Replicate()]), (args, kwargs))


def explain_errors(model: nn.Module, setting: str) -> None:
    """Makes torch's errors about sharded tensors name the setting and the layer."""
    wrap_method(model, "forward", _explained, model, setting)


def _explained(model: nn.Module, setting: str, forward: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return forward(*args, **kwargs)
    except (RuntimeError, NotImplementedError, AssertionError) as error:
        text = str(error).partition("\n")[0]
        frames = [frame for frame, _ in walk_tb(error.__traceback__)]
        if (
            isinstance(error, AssertionError)
            and frames[-1].f_globals["__name__"] == "torch.distributed.tensor._dispatch"
        ):
            text = "it changes an ordinary tensor in place with a sharded one; write `a = a + b` instead of `a += b`"
        elif text == "aten.nonzero.default":
            text = "it selects with a boolean mask, so the result's shape is unknown; multiply by the mask instead"
        elif not any(word in str(error).lower() for word in ("shard", "dtensor", "view size")):
            raise
        names = {id(module): name for name, module in model.named_modules()}
        layers = (frame.f_locals.get("self") for frame in frames)
        *_, layer = "", *(names[id(layer)] for layer in layers if id(layer) in names)
        raise PlanError(f"{setting} does not fit {layer or type(model).__name__}: {text}") from error


def place_gradients(model: nn.Module) -> None:
    """Gives each gradient the placement of its parameter. The backward pass can produce any placement."""

    def place(param: torch.Tensor) -> None:
        if isinstance(param, DTensor) and isinstance(param.grad, DTensor):
            param.grad = param.grad.redistribute(placements=param.placements)

    for param in model.parameters():
        if param.is_floating_point():
            # A frozen parameter may be unfrozen later, but takes hooks only while it is trainable.
            trainable = param.requires_grad
            param.requires_grad_(True).register_post_accumulate_grad_hook(place)
            param.requires_grad_(trainable)


def replicate_inputs(model: nn.Module, mesh: DeviceMesh) -> None:
    """Converts inputs that need gradients, so that the model that produced them gets ordinary gradients."""

    def convert(model: nn.Module, args: Any, kwargs: Any) -> Any:
        if not any(tensor.requires_grad for tensor in tensors((args, kwargs))):
            return None
        return map_tensors(lambda each: _as_dtensor(each, mesh) if each.requires_grad else each, (args, kwargs))

    model.register_forward_pre_hook(convert, with_kwargs=True)


@torch.compiler.disable
def full_tensors(tree: Any) -> Any:
    """Returns `tree` with ordinary tensors in place of DTensors."""
    outputs = {id(each): each for each in _reachable(tree, set()) if each.grad_fn is not None}
    compiled = any("Compiled" in each.grad_fn.name() for each in outputs.values())
    joined = dict(zip(outputs, _Joined.apply(*outputs.values()), strict=True)) if compiled else {}
    return map_tensors(
        lambda each: joined.get(id(each), each).full_tensor() if isinstance(each, DTensor) else each, tree
    )


def _reachable(tree: Any, visited: set[int]) -> Iterator[Any]:
    """Yields the DTensors of an output, including those deep inside objects such as a key-value cache."""
    for leaf in tree_leaves(tree):
        if isinstance(leaf, DTensor):
            yield leaf
        elif not isinstance(leaf, torch.Tensor | nn.Module | type) and id(leaf) not in visited:
            visited.add(id(leaf))
            yield from _reachable(getattr(leaf, "__dict__", ()), visited)


class _Joined(torch.autograd.Function):
    """Gives the unused outputs of a compiled graph zero DTensors as gradients. It rejects autograd's plain zeros."""

    @staticmethod
    def forward(ctx: Any, *outputs: DTensor) -> tuple[torch.Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.layouts = [(each.shape, each.dtype, each.device_mesh) for each in outputs]
        return tuple(each.view_as(each) for each in outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[torch.Tensor, ...]:
        return tuple(
            zeros(shape, dtype=dtype, device_mesh=mesh) if gradient is None else gradient
            for gradient, (shape, dtype, mesh) in zip(gradients, ctx.layouts, strict=True)
        )


@contextmanager
def keep_ties(module: nn.Module) -> Iterator[None]:
    """Ties parameters again after they were replaced."""
    names: dict[int, list[str]] = {}
    for name, param in module.named_parameters(remove_duplicate=False):
        names.setdefault(id(param), []).append(name)
    yield
    for first, *others in names.values():
        for name in others:
            owner, _, own = name.rpartition(".")
            module.get_submodule(owner).register_parameter(own, module.get_parameter(first))
