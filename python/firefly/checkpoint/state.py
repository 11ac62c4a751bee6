"""The flattening of a trainer's state into named tensors, or this rank's parts of them, and small values.

Names and shapes are those of the unsharded model, so they do not depend on the parallelism plan.
"""

import operator
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, pairwise, product
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, Partial
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from .layout import ITEM_BYTES, Box, CheckpointError, Held, Index, Path, Saved, name_of
from .values import decode, encode

__all__ = ["RandomState", "State", "Tensor", "TensorCache", "Value", "flatten", "named_tensors", "original_name"]

# Settings that identify an optimizer's kind. Others vary with torch's version or belong to a scheduler.
_KIND_SETTINGS = {
    "betas",
    "momentum",
    "dampening",
    "alpha",
    "rho",
    "etas",
    "lambd",
    "lr_decay",
    "beta2_decay",
    "ns_steps",
}
# Prefixes that wrappers add to parameter names.
_WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.")


class RandomState:
    """The trainer's random generators: torch (CPU and the current GPU), numpy and `random`.

    Each rank saves its own. A rank that did not exist at the save derives new states from those of rank 0.
    """

    def state_dict(self) -> dict[str, Any]:
        state = {"torch": torch.get_rng_state().numpy(), "numpy": np.random.get_state(), "random": random.getstate()}
        if torch.cuda.is_available():
            state["cuda"] = torch.cuda.get_rng_state().numpy()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        torch.set_rng_state(torch.from_numpy(state["torch"]))
        np.random.set_state(state["numpy"])
        random.setstate(state["random"])
        if "cuda" in state and torch.cuda.is_available():
            torch.cuda.set_rng_state(torch.from_numpy(state["cuda"]))

    def follow(self, state: Mapping[str, Any], rank: int) -> None:
        """Derives generator states for `rank` from those of another rank."""
        self.load_state_dict(state)
        seed = int(np.random.SeedSequence([random.getrandbits(64), rank]).generate_state(1, np.uint64)[0])
        torch.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)


class Varying(ABC):
    """State whose entries differ from one checkpoint to the next."""

    @abstractmethod
    def entries(self) -> dict[str, Any]:
        """Returns the entries to save."""

    @abstractmethod
    def targets(self, saved: set[str]) -> dict[str, Any]:
        """Returns the entries to load into. `saved` has the checkpoint's names below this object."""

    @abstractmethod
    def install(self, entries: dict[str, Any]) -> None:
        """Takes the result of `targets` once it is loaded."""


@dataclass
class Tensor:
    """A tensor, or this rank's parts of it."""

    path: Path
    held: Held
    local: list[torch.Tensor]
    """The data of each held box."""
    stable: bool = False
    """Only an optimizer's step changes it."""
    replica: bool = False
    """Training assumes that ranks with the same part have the same data."""
    statistic: bool = False
    """It is a buffer of a data-parallel model, which each rank may update from its own samples."""


@dataclass
class Value:
    """A small value, or an object's `state_dict()`."""

    path: Path
    value: Any
    put: Callable[[Any], None]
    absent: Callable[[Any], None] | None = None
    """Called with None instead of `put` if the value was not saved. Without it, a missing value is an error."""
    validates: bool = False
    """Whether `put` checks the value and may raise."""


@dataclass
class State:
    """A trainer's flattened state."""

    tensors: dict[str, Tensor] = field(default_factory=dict)
    values: dict[str, Value] = field(default_factory=dict)
    after: list[Callable[[], None]] = field(default_factory=list)
    """To be called when everything is loaded."""
    optimizers: list[Optimizer] = field(default_factory=list)

    def encoded(self) -> dict[str, tuple[Path, Any]]:
        """The values, ready to be written."""
        # Many parameters share one settings object.
        done: dict[int, Any] = {}
        for name, value in self.values.items():
            if id(value.value) not in done:
                done[id(value.value)] = encode(value.value, name)
        return {name: (value.path, done[id(value.value)]) for name, value in self.values.items()}


class TensorCache:
    """The flattened tensors of models and optimizers, valid until those get other tensors."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Callable[[], list[Any]], list[Any], list[int], Any]] = {}

    def get(self, name: str, *owners: object) -> Any:
        """The cached result, or None if it is out of date."""
        sources, before, addresses, found = self._known.get(name, (list, [self], [], None))
        now = [*owners, *sources()]
        same = len(now) == len(before) and all(map(operator.is_, now, before)) and _addresses(now) == addresses
        return found if same else None

    def put(self, name: str, sources: Callable[[], list[Any]], found: Any, *owners: object) -> None:
        """Caches `found`. It stays valid while `sources` returns the same objects."""
        now = [*owners, *sources()]
        self._known[name] = sources, now, _addresses(now), found


def _addresses(items: list[Any]) -> list[int]:
    return [_local(each).data_ptr() for each in items if isinstance(each, torch.Tensor)]


def _local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def flatten(
    state: MutableMapping[str, Any], rank: int = 0, index: Index | None = None, cache: TensorCache | None = None
) -> State:
    """Names every tensor and value in `state`.

    With the `index` of a checkpoint to load, optimizers get the tensors that they would create at their first
    step. `cache` speeds up repeated calls.
    """
    parts = State()
    _Walk(parts, _modules(state, ()), rank, index, cache or TensorCache()).mapping((), state)
    return parts


def _modules(value: Any, path: Path) -> list[tuple[Path, nn.Module]]:
    if isinstance(value, nn.Module):
        return [(path, value)]
    if isinstance(value, Mapping):
        return [found for key, each in value.items() for found in _modules(each, (*path, key))]
    return []


def _clean(name: str, replicated: Sequence[str] = ()) -> str:
    """A parameter's name without wrapper prefixes. `replicated` names the modules that DDP wraps."""
    for prefix in replicated:
        if name.startswith(f"{prefix}.module."):
            name = prefix + name.removeprefix(f"{prefix}.module")
    for wrapper in _WRAPPERS:
        name = name.replace(wrapper, "")
    return name


def original_name(model: nn.Module, name: str) -> str:
    """The name that a tensor of `model` has without DDP, `torch.compile` and activation checkpointing."""
    while isinstance(model, DistributedDataParallel):
        model, name = model.module, name.removeprefix("module.")
    return _clean(name, _replicated(model) if ".module." in name else ())


def named_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """The parameters and persistent buffers by their original names. Tied names map to the same object."""
    found = model.state_dict(keep_vars=True).items()
    return {original_name(model, name): each for name, each in found if isinstance(each, torch.Tensor)}


def _replicated(module: nn.Module) -> list[str]:
    """The names of modules in it that DDP wraps, inner ones first."""
    return [name for name, each in module.named_modules() if isinstance(each, DistributedDataParallel)][::-1]


def _unwrap(module: nn.Module) -> nn.Module:
    while isinstance(module, DistributedDataParallel):
        module = module.module
    return module


class _Walk:
    def __init__(
        self, into: State, modules: list[tuple[Path, nn.Module]], rank: int, index: Index | None, cache: TensorCache
    ) -> None:
        self.into, self.modules, self.rank, self.index, self.cache = into, modules, rank, index, cache

    def mapping(self, path: Path, values: MutableMapping[Any, Any]) -> None:
        for key, value in values.items():
            if not isinstance(key, (str, int)):
                raise TypeError(f"{name_of((*path, str(key)))}: a key must be a string or an integer, got {key!r}")
            self.item((*path, key), value, _setter(values, key))

    def item(self, path: Path, value: Any, put: Callable[[Any], None]) -> None:
        if isinstance(value, torch.Tensor):
            self.tensor(path, value)
        elif isinstance(value, nn.Module):
            self.module(path, value)
        elif isinstance(value, Optimizer):
            self.optimizer(path, value)
        elif isinstance(value, RandomState):
            self.random(path, value)
        elif isinstance(value, Varying):
            self.varying(path, value)
        elif isinstance(value, Stateful):
            content = value.state_dict()
            if _has_tensors(content):
                self.mapping(path, content)
                self.into.after.append(lambda: value.load_state_dict(content))
            else:
                self.value(path, content, value.load_state_dict, validates=True)
        elif not _has_tensors(value):
            self.value(path, value, put)
        elif isinstance(value, MutableMapping):
            self.mapping(path, value)
        elif isinstance(value, list):
            for at, each in enumerate(value):
                self.item((*path, at), each, _setter(value, at))
        else:
            raise TypeError(f"{name_of(path)} is a {type(value).__name__} that contains tensors; use a list or a dict")

    def varying(self, path: Path, value: Varying) -> None:
        if self.index is None:
            self.mapping(path, value.entries())
            return
        prefix, names = f"{name_of(path)}.", (*self.index.tensors, *self.index.values)
        entries = value.targets({name.removeprefix(prefix) for name in names if name.startswith(prefix)})
        self.mapping(path, entries)
        self.into.after.append(lambda: value.install(entries))

    def tensor(
        self, path: Path, tensor: torch.Tensor, stable: bool = False, replica: bool = False, statistic: bool = False
    ) -> None:
        name = name_of(path)
        if name in self.into.tensors or name in self.into.values:
            raise ValueError(f"two parts of the state have the name {name}")
        dtype = str(tensor.dtype).removeprefix("torch.")
        if dtype not in ITEM_BYTES or tensor.layout != torch.strided:
            raise TypeError(f"{name} is a {tensor.layout} tensor of {tensor.dtype}, which a checkpoint cannot hold")
        if tensor.is_meta:
            raise ValueError(f"{name} is on the meta device; call `to_empty` on the model first")
        boxes, local = [], []
        for box, memory in _parts(name, tensor.detach()):
            if box.elements or tensor.numel() == 0:
                boxes.append(box)
                local.append(memory)
        if boxes:
            held = Held(dtype, tuple(tensor.shape), tuple(boxes))
            self.into.tensors[name] = Tensor(
                path, held, local, stable, replica or isinstance(tensor, DTensor), statistic
            )

    def value(
        self,
        path: Path,
        value: Any,
        put: Callable[[Any], None],
        absent: Callable[[Any], None] | None = None,
        validates: bool = False,
    ) -> None:
        name = name_of(path)
        if name in self.into.tensors or name in self.into.values:
            raise ValueError(f"two parts of the state have the name {name}")
        self.into.values[name] = Value(path, value, put, absent, validates)

    def module(self, path: Path, wrapped: nn.Module) -> None:
        module = _unwrap(wrapped)
        known = self.cache.get(name_of(path), wrapped)
        if known is not None:
            self.into.tensors.update(known)
            return
        if any(type(each).__name__ == "FullyShardedDataParallel" for each in module.modules()):
            raise TypeError(f"{name_of(path)} is wrapped by FSDP1, which is not supported; use torch's fully_shard")
        before = len(self.into.tensors)
        extras: dict[str, Any] = {}
        replicated = _replicated(module)
        buffers = {_clean(name, replicated) for name, _ in module.named_buffers(remove_duplicate=False)}
        wrappers = [each for each in wrapped.modules() if isinstance(each, (DistributedDataParallel, FSDPModule))]
        synchronized = {param for each in wrappers for param in getattr(each, "_module_parameters", ())}
        params = module.named_parameters(remove_duplicate=False)
        replicas = {_clean(name, replicated) for name, param in params if param in synchronized}
        for name, value in module.state_dict().items():
            key = _clean(name, replicated)
            if isinstance(value, torch.Tensor):
                self.tensor((*path, key), value, key not in buffers, key in replicas, key in buffers and bool(wrappers))
            else:  # of modules with `get_extra_state`
                self.item((*path, key), value, _setter(extras, name))
        if extras:

            def load_extras() -> None:
                module.load_state_dict(extras, strict=False)

            self.into.after.append(load_extras)
            return
        holders = [each for part in module.modules() for each in (part._parameters, part._buffers, part._modules)]

        def sources() -> list[Any]:
            return [value for each in holders for value in each.values()]

        found = dict(islice(self.into.tensors.items(), before, None))
        # Some modules create new tensors in every `state_dict()` call. Those cannot be cached.
        own = {_local(each).untyped_storage().data_ptr() for each in sources() if isinstance(each, torch.Tensor)}
        if all(part.untyped_storage().data_ptr() in own for each in found.values() for part in each.local):
            self.cache.put(name_of(path), sources, found, wrapped)

    def optimizer(self, path: Path, optimizer: Optimizer) -> None:
        self.into.optimizers.append(optimizer)
        # ZeroRedundancyOptimizer has an inner optimizer for the parameters that this rank updates.
        inner = getattr(optimizer, "optim", None)
        inner = inner if isinstance(inner, Optimizer) else optimizer
        models = [module for _, module in self.modules]
        key = " ".join(name_of(place) for place in (path, *(place for place, _ in self.modules)))
        names, tensors = self.cache.get(key, optimizer, *models) or (self.parameters(path, optimizer), None)
        if self.index is not None:
            self.check_kind(
                path, optimizer, self.index.value(name_of((*path, "param_groups", *list(names.values())[:1])))
            )
        for group in optimizer.param_groups:
            settings = {key: _number(value) for key, value in group.items() if key != "params"}
            put = _settings(group)
            for parameter in group["params"]:
                # Settings are saved for each parameter, because other ranks may have other parameters in the group.
                self.value((*path, "param_groups", names[parameter]), settings, put)
        if tensors is not None:
            self.into.tensors.update(tensors)
            return
        before = len(self.into.tensors)
        for group in inner.param_groups:
            for parameter in group["params"]:
                self.optimizer_state((*path, "state", names[parameter]), parameter, group, inner)

        def sources() -> list[Any]:
            params = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            return params + [value for each in inner.state.values() for value in each.values()]

        if self.index is None and all(isinstance(each, torch.Tensor) for each in sources()):
            found = dict(islice(self.into.tensors.items(), before, None))
            self.cache.put(key, sources, (names, found), optimizer, *models)

    @staticmethod
    def check_kind(path: Path, optimizer: Optimizer, settings: Any) -> None:
        """Rejects the state of another kind of optimizer. This one would adopt its learning rate but get no
        moments.
        """
        saved = {} if settings is None else decode(settings)
        for name in sorted(_KIND_SETTINGS.intersection(saved).difference(optimizer.defaults, *optimizer.param_groups)):
            raise CheckpointError(
                f"{name_of(path)} was saved by another kind of optimizer: the checkpoint has {name}={saved[name]}, "
                f"which {type(optimizer).__name__} does not use"
            )

    def optimizer_state(self, path: Path, parameter: torch.Tensor, group: dict[str, Any], optimizer: Optimizer) -> None:
        """Adds the optimizer's state for one parameter."""
        known: dict[str, Any] = dict(optimizer.state.get(parameter, {}))
        if self.index is not None:
            tensors, values = self.index.under(name_of(path))
            if not tensors and not values:
                known = {}  # saved before the first step
            for key, tensor in tensors.items():
                if key not in known:
                    known[key] = _like(parameter, tensor, group)
            for key in values:
                known.setdefault(key, None)
            self.into.after.append(lambda: optimizer.state.__setitem__(parameter, known))
        if all(isinstance(each, torch.Tensor) for each in known.values()):
            for key, tensor in known.items():
                self.tensor((*path, key), tensor, stable=True)
        else:
            self.mapping(path, known)

    def parameters(self, path: Path, optimizer: Optimizer) -> dict[torch.Tensor, str]:
        """The names of an optimizer's parameters, from the models in the same state."""
        wanted = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        models = []
        for place, module in self.modules:
            # The first name, where parameters are shared.
            module = _unwrap(module)
            replicated = _replicated(module)
            named = {each: _clean(name, replicated) for name, each in module.named_parameters() if each in wanted}
            if named:
                models.append((place, named))
        names: dict[torch.Tensor, str] = {}
        for place, named in models:
            prefix = f"{name_of(place)}." if len(models) > 1 else ""
            names.update({each: prefix + name for each, name in named.items()})
        if len(names) < len(wanted):
            raise ValueError(
                f"{name_of(path)} has {len(wanted) - len(names)} parameters that no model in the state has; put the "
                "model itself into the state, because parameters are saved under their names in the model"
            )
        return names

    def random(self, path: Path, state: RandomState) -> None:
        first = self.index and self.index.value(name_of((*path, 0)))
        rank = self.rank
        follow = (lambda _: state.follow(decode(first), rank)) if first else None
        self.value((*path, rank), state.state_dict(), state.load_state_dict, follow)


def _setter(container: Any, key: Any) -> Callable[[Any], None]:
    return lambda value: container.__setitem__(key, value)


def _settings(group: dict[str, Any]) -> Callable[[Any], None]:
    def put(settings: Mapping[str, Any]) -> None:
        for key, value in settings.items():
            if isinstance(group.get(key), torch.Tensor):
                group[key].fill_(value)
            else:
                group[key] = value

    return put


def _number(value: Any) -> Any:
    """A learning rate can be a tensor."""
    return value.item() if isinstance(value, torch.Tensor) else value


def _like(parameter: torch.Tensor, saved: Saved, group: Mapping[str, Any]) -> torch.Tensor:
    """An empty tensor for one item of a parameter's optimizer state."""
    dtype = getattr(torch, saved.dtype)
    if saved.shape == tuple(parameter.shape) and saved.shape:
        return torch.zeros_like(parameter, dtype=dtype, requires_grad=False)
    # Step counts stay on the CPU, unless the optimizer reads them on the device.
    on_device = saved.shape or group.get("capturable") or group.get("fused")
    return torch.zeros(saved.shape, dtype=dtype, device=parameter.device if on_device else "cpu")


def _has_tensors(value: Any) -> bool:
    """Whether `value` contains a tensor or an object with a `state_dict`."""
    if isinstance(value, Mapping):
        return any(_has_tensors(each) for each in value.values())
    if isinstance(value, (list, tuple)):
        return any(_has_tensors(each) for each in value)
    return isinstance(value, (torch.Tensor, Stateful))


def _parts(name: str, tensor: torch.Tensor) -> Iterator[tuple[Box, torch.Tensor]]:
    """This rank's parts of a tensor, with their positions."""
    if not isinstance(tensor, DTensor):
        shape = tuple(tensor.shape)
        yield Box((0,) * len(shape), shape), tensor
        return
    if any(isinstance(placement, Partial) for placement in tensor.placements):
        raise ValueError(f"{name} is not reduced yet ({tensor.placements}): redistribute it first")
    local = tensor.to_local()
    if isinstance(local, dist._functional_collectives.AsyncCollectiveTensor):
        local = local.wait()
    if tensor.device_mesh.get_coordinate() is None:
        return
    if any(type(placement).__name__ == "_StridedShard" for placement in tensor.placements):
        # Sharded twice along one dimension, which gives several pieces.
        for runs in product(*(_runs(tensor, dim) for dim in range(tensor.ndim))):
            offsets, places = zip(*runs, strict=True)
            yield Box(offsets, tuple(place.stop - place.start for place in places)), local[places]
        return
    size, offset = compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)
    yield Box(_plain(offset), _plain(size)), local


def _runs(tensor: DTensor, dim: int) -> list[tuple[int, slice]]:
    """This rank's ranges of consecutive indices along `dim`: each one's global offset and local slice."""
    mesh = tensor.device_mesh
    # The placements shard the indices as they sharded the data.
    indices = torch.arange(tensor.shape[dim], device="cpu").view(*[1] * dim, -1)
    for mesh_dim, placement in enumerate(tensor.placements):
        if getattr(placement, "dim", None) == dim:
            shards, _ = placement._split_tensor(indices, mesh.size(mesh_dim), with_padding=False)  # type: ignore
            indices = shards[mesh.get_local_rank(mesh_dim)]
    indices = indices.flatten()
    if not len(indices):
        return [(0, slice(0, 0))]
    starts = [0, *((indices.diff() != 1).nonzero().flatten() + 1).tolist(), len(indices)]
    return [(int(indices[start]), slice(start, stop)) for start, stop in pairwise(starts)]


def _plain(sizes: Iterable[Any]) -> tuple[int, ...]:
    return tuple(int(size) for size in sizes)
