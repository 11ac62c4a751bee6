"""Analyses of a pipeline stage's trial run: which tensors it reads, and which results it leaves behind."""

import gc
import time
from collections.abc import Hashable, Iterable, Iterator, Sequence
from types import CellType
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

__all__ = ["Reads", "Snapshot", "escaped", "get", "holders", "put", "reachable", "separable", "tensors_in", "version"]

Holder = list[Any] | dict[Any, Any] | CellType
MISSING = object()

# These take values out of a tensor, so that their use cannot be followed.
_READERS = {"item", "tolist", "numpy", "data_ptr", "equal", "allclose", "is_nonzero"}
_READERS |= {f"__{name}__" for name in ("bool", "int", "float", "index", "array", "format", "repr", "contains")}
# These use only the shape, dtype or device of their second argument.
_CONVERSIONS = {"to", "type_as", "expand_as", "view_as", "reshape_as"}
_MODULE_FIELDS = set(vars(nn.Module())) | {"forward", "_compiled_call_impl"}
_LIBRARIES = ("torch.", "transformers.", "firefly.scale.", "logging")


def tensors_in(value: Any, depth: int = 3) -> Iterator[torch.Tensor]:
    """Yields the tensors in nested containers, and in the attributes of objects other than modules."""
    for leaf in tree_leaves(value):
        if isinstance(leaf, torch.Tensor):
            yield leaf
        elif depth and not callable(leaf):
            yield from tensors_in(getattr(leaf, "__dict__", ()), depth - 1)


class Reads(TorchFunctionMode):
    """Finds the source tensors on which results depend. Autograd alone would miss detached values and integers."""

    def __init__(self) -> None:
        super().__init__()
        self.used: set[Hashable] = set()
        self.touched: set[Hashable] = set()
        """The sources that any operation took, even if nothing depends on its result."""
        self._sources: dict[int, tuple[torch.Tensor, set[Hashable]]] = {}
        self._visited: set[Any] = set()

    def add(self, tensor: torch.Tensor, sources: Iterable[Hashable]) -> None:
        """Records that `tensor` is computed from `sources`."""
        self._sources.setdefault(id(tensor), (tensor, set()))[1].update(sources)

    def use(self, value: Any) -> None:
        """Adds the sources of the tensors in `value` to `used`."""
        found = list(tensors_in(value))
        nodes = reachable([each.grad_fn for each in found], self._visited)
        self.used |= self._of([*found, *(node.variable for node in nodes if hasattr(node, "variable"))])

    def _of(self, value: Any) -> set[Hashable]:
        keys = [id(each) for tensor in tensors_in(value, 0) for each in (tensor, tensor._base)]
        return set().union(*(self._sources[key][1] for key in keys if key in self._sources))

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = function(*args, **(kwargs or {})), getattr(function, "__name__", "")
        if name.startswith("new") or name.endswith("_like"):
            sources = self._of(args[1:])
        else:
            sources = self._of(args[:1] if name in _CONVERSIONS else (args, kwargs))
        self.touched |= self._of((args, kwargs))
        if name in _READERS:
            self.used |= sources
        elif sources:
            for tensor in tensors_in(args[0] if name == "__setitem__" else result, 0):
                self.add(tensor, sources)
                if args and tensor is args[0] and tensor._base is not None:
                    self.add(tensor._base, sources)
        return result


def reachable(roots: Iterable[Any], visited: set[Any]) -> list[Any]:
    """Returns the autograd nodes below `roots` that are not yet in `visited`, each after all nodes below it."""
    found, stack = [], [(node, False) for node in roots]
    while stack:
        node, finished = stack.pop()
        if finished:
            found.append(node)
        elif node is not None and node not in visited:
            visited.add(node)
            stack += [(node, True), *((each, False) for each, _ in node.next_functions)]
    return found


def separable(outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> bool:
    """Returns whether torch can split the backward pass into a half for the inputs and a half for the weights.

    It may lose, or fail on, the gradient of a weight that does not join the inputs' path in exactly one place."""
    roots, given = [each.grad_fn for each in outputs if each.grad_fn is not None], set(map(id, inputs))
    on_path: set[Any] = set()
    below: set[Any] = set()
    for node in reachable(roots, set()):
        children = {each for each, _ in node.next_functions if each is not None}
        if id(getattr(node, "variable", None)) in given or children & on_path:
            on_path.add(node)
            weights = set(reachable(children - on_path, set()))
            # A loop over stacked experts selects more slices for other tokens, and all ranks must decide alike.
            if weights & below or any(each.name().startswith("SelectBackward") for each in weights):
                return False
            below |= weights
    return on_path.issuperset(roots)


def holders(roots: dict[Any, Any], path: tuple[Any, ...] = ()) -> dict[tuple[Any, ...], Holder]:
    """Returns the lists, dictionaries and variables in which a module can leave results, by their paths."""
    found: dict[tuple[Any, ...], Holder] = {}
    for key, value in roots.items():
        if key in _MODULE_FIELDS or isinstance(value, torch.Tensor | type):
            continue
        # A callback, such as `losses.append`, leads to the object that it changes.
        value = getattr(value, "__self__", value)
        if cells := getattr(value, "__closure__", None):
            filled = {at: cell for at, cell in enumerate(cells) if cell != CellType()}
            found |= {(*path, key, "nonlocal", at): cell for at, cell in filled.items()}
            value = {at: cell.cell_contents for at, cell in filled.items()}
        elif isinstance(value, nn.Module):
            value = None if path else vars(value)
        elif not isinstance(value, list | dict) and not type(value).__module__.startswith(_LIBRARIES):
            value = None if type(value).__module__ == "builtins" else getattr(value, "__dict__", None)
        if isinstance(value, list | dict):
            found[(*path, key)] = value
        if isinstance(value, dict) and len(path) < 2:
            found |= holders(value, (*path, key))
    return found


def get(holder: Any, key: Any) -> Any:
    """Returns an item of a dictionary. The only key of other holders is `...`, and a list is copied."""
    if isinstance(holder, CellType):
        return holder.cell_contents
    return list(holder) if key is ... else holder.get(key, MISSING)


def put(holder: Any, key: Any, value: Any) -> None:
    """The inverse of `get`."""
    if isinstance(holder, CellType):
        holder.cell_contents = value
    elif value is MISSING:
        holder.pop(key, None)
    else:
        holder[slice(None) if key is ... else key] = value


class Snapshot:
    """The contents of `holders` at one moment."""

    def __init__(self, roots: dict[Any, Any]) -> None:
        self.holders = holders(roots)
        self._before = {path: _contents(holder) for path, holder in self.holders.items()}

    def changes(self) -> Iterator[tuple[tuple[Any, ...], Any, Any, Any]]:
        """Yields the path, the key, the old value and the new value of each item that has changed since."""
        for path, holder in self.holders.items():
            before = self._before[path]
            for key, (value, stamp) in _contents(holder).items():
                old, old_stamp = before.get(key, (MISSING, None))
                if stamp != old_stamp:
                    yield path, key, old, value


def version(value: Any) -> int:
    """Returns a number that changes when a tensor is modified in place."""
    return value._version if isinstance(value, torch.Tensor) and not value.is_inference() else 0


def _contents(holder: Holder) -> dict[Any, tuple[Any, Any]]:
    if isinstance(holder, list):
        return {...: (list(holder), [(id(each), version(each)) for each in holder])}
    items = {...: holder.cell_contents} if isinstance(holder, CellType) else holder
    return {key: (each, (id(each), version(each))) for key, each in items.items() if key not in _MODULE_FIELDS}


def escaped(numbers: range) -> bool:
    """Returns whether any tensor stays alive whose autograd node has one of these sequence numbers."""
    # A backend's thread may hold the tensors of a collective for a moment after it has ended.
    for seconds in 0, 0.1, 1, 0:
        found = (each for each in gc.get_objects() if issubclass(type(each), torch.Tensor))
        if not any(each.grad_fn is not None and each.grad_fn._sequence_nr() in numbers for each in found):
            return False
        del found
        gc.collect()
        time.sleep(seconds)
    return True
