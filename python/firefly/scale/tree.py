"""Helpers for the tensors in a model's nested inputs and outputs."""

import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils._pytree import register_pytree_node, tree_flatten, tree_iter, tree_map_only, tree_unflatten

__all__ = [
    "Flat",
    "ScaledGradient",
    "checksum",
    "count_samples",
    "in_backward",
    "local",
    "map_tensors",
    "on_backward",
    "sampled_checksum",
    "slice_batch",
    "tensors",
    "total_bytes",
    "whole",
]

# So many values of a tensor show whether it has changed.
_SAMPLED = 64


class Flat(list):
    """The leaves of a tree, as a list."""

    def __init__(self, tree: Any) -> None:
        _register(tree)
        leaves, self._spec = tree_flatten(tree)
        super().__init__(leaves)

    def tree(self) -> Any:
        return tree_unflatten(self, self._spec)


def map_tensors(function: Callable[[torch.Tensor], torch.Tensor], tree: Any) -> Any:
    """`tree` with `function(tensor)` in place of each tensor."""
    _register(tree)
    return tree_map_only(torch.Tensor, function, tree)


def slice_batch(batch: Any, piece: range) -> Any:
    """Returns the samples `piece` of a batch. Samples are the first dimension of its tensors."""
    return map_tensors(lambda each: each[piece.start : piece.stop] if each.ndim else each, batch)


def in_backward() -> bool:
    """Returns whether a backward pass is running, as it is during the recomputation of activations."""
    return torch._C._current_graph_task_id() != -1


def count_samples(batch: Any) -> int:
    """Returns the number of samples in a batch."""
    return next((len(each) for each in tensors(batch) if each.ndim), 1)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a tensor."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def whole(tensor: Any) -> Any:
    """Returns all of a tensor. For a DTensor, this is a collective."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def total_bytes(tree: Any) -> int:
    """Returns the bytes of all tensors in a tree."""
    return sum(tensor.numel() * tensor.itemsize for tensor in tensors(tree))


def tensors(tree: Any) -> Iterator[torch.Tensor]:
    """Yields the tensors of a tree."""
    if isinstance(tree, torch.Tensor):
        yield tree
    elif type(tree) in (tuple, list, dict):
        # Several checks call this in each step, and the general case is slow.
        for each in tree.values() if type(tree) is dict else tree:
            yield from tensors(each)
    elif tree is not None and type(tree) not in (bool, int, float, str, slice):
        yield from (leaf for leaf in Flat(tree) if isinstance(leaf, torch.Tensor))


@torch.compiler.disable
def on_backward(output: Any, function: Callable[[int], object]) -> None:
    """Calls `function` with the backward pass's id when that pass reaches a model's output."""

    def hook(gradient: torch.Tensor) -> None:
        function(torch._C._current_graph_task_id())

    for tensor in tensors(output):
        if tensor.requires_grad:
            tensor.register_hook(hook)


def _register(tree: Any) -> None:
    """Registers classes with tensor attributes as pytree nodes, because models often return such objects."""
    for leaf in tree_iter(tree):
        known = isinstance(leaf, torch.Tensor | torch.nn.Module | type)
        held = {} if known else getattr(leaf, "__dict__", {})
        if any(isinstance(value, torch.Tensor) for value in tree_iter(held)):
            register_pytree_node(type(leaf), _attributes, _with_attributes)


def _attributes(value: Any) -> tuple[list[Any], Any]:
    return list(vars(value).values()), (type(value), tuple(vars(value)))


def _with_attributes(values: Any, context: Any) -> Any:
    kind, names = context
    value = kind.__new__(kind)
    vars(value).update(zip(names, values, strict=True))
    return value


class ScaledGradient(torch.autograd.Function):
    """The identity, with a scaled gradient."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, factor: float) -> torch.Tensor:
        ctx.factor = factor
        return tensor.view_as(tensor)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        return grads[0] * ctx.factor, None


def checksum(tensor: torch.Tensor) -> int:
    values = local(tensor).detach().to_dense().cpu().flatten().contiguous()
    return zlib.crc32(values.view(torch.uint8).numpy().data) if values.numel() else 0


def sampled_checksum(given: Iterable[torch.Tensor]) -> int:
    """Reads values, because a tensor's version does not count the changes that are made through `.data`."""
    samples = [
        # `flatten` would copy a tensor that is not contiguous, which may be the whole data set.
        values.take(torch.arange(0, values.numel(), values.numel() // _SAMPLED | 1, device=values.device)).float()
        for values in (local(each.data) for each in given if not torch.nn.parameter.is_lazy(each))
        if type(values) is torch.Tensor and values.is_floating_point() and values.itemsize > 1
        if not (values.is_meta or values.is_sparse)
    ]
    return checksum(torch.cat([each.to(samples[0].device) for each in samples])) if samples else 0
