"""Initial weights that are the same under every plan, without a file that holds them."""

import hashlib
import math
from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from torch import nn

from .tensor import keep_ties

__all__ = ["broadcast_weights", "materialize"]


def broadcast_weights(module: nn.Module) -> None:
    """Every rank gets the weights that rank 0 has made. What is on the meta device has none yet."""
    states = [*module.parameters(), *module.buffers()]
    for work in [dist.broadcast(state.detach(), 0, async_op=True) for state in states if not state.is_meta]:
        if work is not None:
            work.wait()


def materialize(part: nn.Module, name: str, seed: int, device: torch.device, model: nn.Module) -> None:
    """Brings `part`, which is called `name` in `model`, to `device`.

    What is on the meta device gets its weights there, by the layers' own `reset_parameters()` and then the model's
    `_init_weights(layer)`, if it has that. The random numbers of a layer follow from its name, so it matters neither
    which rank makes it nor what else that rank makes."""
    finish = getattr(model, "_init_weights", None)
    with (
        keep_ties(part),
        torch.random.fork_rng(devices=[] if device.type == "cpu" else [device], device_type=_kind(device)),
    ):
        for own, layer in part.named_modules():
            if any(tensor.is_meta for tensor in _tensors(layer)):
                path = ".".join(filter(None, (name, own)))
                digest = hashlib.blake2b(f"{seed} {path}".encode(), digest_size=8).digest()
                torch.manual_seed(int.from_bytes(digest, "little") >> 1)
                _make(layer, path, device, finish)
    if any(tensor.device != device for tensor in [*part.parameters(), *part.buffers()]):
        part.to(device)


def _kind(device: torch.device) -> str:
    return "cuda" if device.type == "cpu" else device.type


def _tensors(layer: nn.Module) -> Iterator[torch.Tensor]:
    yield from layer.parameters(recurse=False)
    yield from layer.buffers(recurse=False)


def _make(layer: nn.Module, path: str, device: torch.device, finish: Callable[[nn.Module], object] | None) -> None:
    layer.to_empty(device=device, recurse=False)
    reset = getattr(layer, "reset_parameters", None)
    with torch.no_grad():
        for tensor in _tensors(layer):
            if tensor.is_floating_point():
                # So that what nobody fills is found.
                tensor.fill_(math.nan)
        if callable(reset):
            reset()
        if finish is not None:
            finish(layer)
    for own, tensor in [*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)]:
        filled = bool((tensor == tensor).all()) if tensor.is_floating_point() else callable(reset)  # noqa: PLR0124 NaN
        if not filled:
            raise ValueError(
                f"{path}.{own} is on the meta device, and nothing fills it: {type(layer).__name__} needs a method "
                "`reset_parameters()` that does, or make the model on the CPU"
            )
