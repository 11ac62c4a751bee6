"""Initial weights that are identical under every plan."""

import copy
import hashlib
import inspect
import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._subclasses.fake_tensor import is_fake
from torch.utils._python_dispatch import TorchDispatchMode

from .paths import join_path
from .world import restored_generators

__all__ = ["Initialiser", "broadcast_weights"]


def broadcast_weights(module: nn.Module) -> None:
    """Copies rank 0's parameters and buffers to all ranks, except those on the meta device."""
    tensors = [tensor for tensor in (*module.parameters(), *module.buffers()) if not tensor.is_meta]
    for tensor in tensors:
        # `from_pretrained` maps safetensors files, whose data may start at any byte.
        if not is_fake(tensor) and tensor.data_ptr() % tensor.itemsize:
            tensor.data = tensor.data.clone()
    for work in [dist.broadcast(tensor.detach(), 0, async_op=True) for tensor in tensors]:
        if work is not None:
            work.wait()


class Initialiser:
    """Creates the weights of a model on the meta device, one layer at a time.

    The model's own initialisation runs on a copy in which only the requested tensors have memory. A module can
    therefore initialise its children, whichever rank or pipeline stage holds them."""

    def __init__(self, model: nn.Module, seed: int, device: torch.device) -> None:
        self._seed, self._device = seed, device
        tensors = dict(_named_tensors(model))
        first: dict[torch.Tensor, str] = {}
        # A tied tensor is initialised under its first name.
        self._source = {name: first.setdefault(tensor, name) for name, tensor in tensors.items()}
        self._skipped: set[str] = set()
        self._skeleton = None
        if any(tensor.is_meta for tensor in first):
            memo = {id(tensor): _empty_like(tensor, torch.device("meta")) for tensor in first}
            self._skeleton = copy.deepcopy(model, memo)

    def skip(self, model: nn.Module, tensors: set[torch.Tensor]) -> None:
        """Leaves these tensors of the model uninitialised, because the caller will load them."""
        self._skipped = {name for name, tensor in _named_tensors(model) if tensor in tensors}

    def materialize(self, part: nn.Module, prefix: str) -> None:
        """Moves `part`, which is called `prefix` in the model, to the device, and initialises its meta tensors."""
        missing = {name: tensor for name, tensor in _named_tensors(part) if tensor.is_meta}
        if missing:
            sources = {name: self._source[join_path(prefix, name)] for name in missing}
            skipped = {source: missing[name] for name, source in sources.items() if source in self._skipped}
            needed = set(sources.values()) - skipped.keys()
            created = self._create(needed) if needed else {}
            created |= {source: _empty_like(tensor, self._device) for source, tensor in skipped.items()}
            for name, tensor in missing.items():
                value = created[sources[name]]
                if isinstance(value, nn.Parameter):
                    value.requires_grad_(tensor.requires_grad)
                _assign(part, name, value)
        for _, tensor in _named_tensors(part):
            if tensor.device != self._device and type(tensor) in (nn.Parameter, torch.Tensor):
                tensor.data = tensor.data.to(self._device)

    def _create(self, names: set[str]) -> dict[str, torch.Tensor]:
        assert self._skeleton is not None
        before = dict(_named_tensors(self._skeleton))
        blank = {name: _empty_like(before[name], self._device) for name in names}
        with torch.no_grad(), restored_generators(self._device):
            for name, tensor in blank.items():
                tensor.fill_(_marker(tensor.dtype))
                _assign(self._skeleton, name, tensor)
            versions = {name: tensor._version for name, tensor in blank.items()}
            paths = {".".join(name.split(".")[:depth]) for name in names for depth in range(name.count(".") + 1)}
            with _SeedByName(self._seed, self._device, blank) as seeds:
                _initialise(self._skeleton, "", paths, None, seeds)
        after = dict(_named_tensors(self._skeleton))
        for name, tensor in before.items():
            _assign(self._skeleton, name, tensor)
        for name in (name for name in before if name in names):
            tensor = after[name]
            if tensor.dtype == torch.bool:
                unset = tensor is blank[name] and tensor._version == versions[name]
            else:
                unset = tensor.is_meta or bool((tensor.isnan() | (tensor == _marker(tensor.dtype))).any())
            if unset:
                owner = self._skeleton.get_submodule(name.rpartition(".")[0])
                raise ValueError(
                    f"{name} is on the meta device, and nothing fills it: give {type(owner).__name__} a method "
                    "`reset_parameters()` that does, or create the model on the CPU"
                )
            tensor.data = tensor.data.to(self._device, blank[name].dtype)
        return {name: after[name] for name in names}


def _initialise(
    module: nn.Module, path: str, paths: set[str], finish: Callable[[nn.Module], object] | None, seeds: "_SeedByName"
) -> None:
    """Runs the initialisation of the modules `paths`, children first, as their constructors would.

    finish  the `_init_weights` of the enclosing model"""
    own = _method(module, "_init_weights", arguments=1)
    # timm and torchtitan initialise the whole model in `init_weights`. In transformers it also ties weights.
    whole = None if own and hasattr(module, "config") else _method(module, "init_weights", arguments=0)
    if whole:
        finish = None
    elif own:
        finish = own
    for key, child in module.named_children():
        if join_path(path, key) in paths:
            _initialise(child, join_path(path, key), paths, finish, seeds)
    seeds.scope = path
    if reset := _method(module, "reset_parameters", arguments=0) or _method(module, "_reset_parameters", arguments=0):
        reset()
    if finish:
        finish(module)
    if whole:
        whole()
    if reset_adapter := getattr(type(module), "reset_lora_parameters", None):
        # PEFT adds its adapters after the model's initialisation, and they must start as the identity.
        for adapter in {**getattr(module, "lora_A", {}), **getattr(module, "lora_embedding_A", {})}:
            reset_adapter(module, adapter, True)


def _method(module: nn.Module, name: str, arguments: int) -> Any:
    """Returns a method that takes so many arguments. Wrappers that only forward attributes do not count."""
    if not callable(getattr(type(module), name, None)):
        return None
    method = getattr(module, name)
    try:
        inspect.signature(method).bind(*[None] * arguments)
    except TypeError:
        return None
    return method


class _SeedByName(TorchDispatchMode):
    """Seeds each random operation from its tensor's name, so that other tensors do not affect its values."""

    def __init__(self, seed: int, device: torch.device, tensors: dict[str, torch.Tensor]) -> None:
        super().__init__()
        self._seed, self._device = seed, device
        self._names = {tensor.untyped_storage().data_ptr(): name for name, tensor in tensors.items()}
        self._draws = Counter[str]()
        self.scope = ""
        """The module that is being initialised, which names its temporary tensors."""

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded in function.tags:
            target = args[0] if args and isinstance(args[0], torch.Tensor) else None
            if target is not None and target.is_meta:
                return target if function._schema.is_mutable else function(*args, **(kwargs or {}))
            address = None if target is None else target.untyped_storage().data_ptr()
            name = self._names.get(address or -1, self.scope)
            self._draws[name] += 1
            digest = hashlib.blake2b(f"{self._seed} {name} {self._draws[name]}".encode(), digest_size=8).digest()
            seed = int.from_bytes(digest, "little") >> 1
            torch.default_generator.manual_seed(seed)
            if self._device.type != "cpu":
                torch.get_device_module(self._device).manual_seed(seed)
        return function(*args, **(kwargs or {}))


def _marker(dtype: torch.dtype) -> Any:
    """Returns the value that reveals uninitialised elements."""
    if dtype == torch.bool:
        return False
    return math.nan if dtype.is_floating_point or dtype.is_complex else torch.iinfo(dtype).max - 1


def _named_tensors(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    yield from module.named_parameters(remove_duplicate=False)
    yield from module.named_buffers(remove_duplicate=False)


def _empty_like(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    empty = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    return nn.Parameter(empty, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else empty


def _assign(module: nn.Module, name: str, tensor: torch.Tensor) -> None:
    owner, _, key = name.rpartition(".")
    setattr(module.get_submodule(owner), key, tensor)
