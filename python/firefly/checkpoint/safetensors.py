"""The exchange of models with other programs, as safetensors files of full tensors."""

import json
import os
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import Any

import torch
from torch import nn

from .._paths import local_path
from . import native
from .foreign import fill, full_box, misfit, read_files
from .layout import SAFETENSORS, CheckpointError, Held, Index, name_of
from .matching import held_tensors, match
from .memory import Memory
from .per_rank import RankView
from .reading import Loaded, listed, read_index
from .state import State, Tensor, flatten

__all__ = ["export_safetensors", "header", "import_safetensors"]


def export_safetensors(
    folder: str | os.PathLike[str], file: str | os.PathLike[str], of: str = "model", step: int | None = None
) -> int:
    """Writes the tensors of `state[of]` from a checkpoint into one file, and returns the checkpoint's step.

    Call it in one process. It needs memory for two copies of the largest tensor.
    """
    folder, file = os.path.abspath(local_path(folder)), local_path(file)
    found = native.find(folder, step)
    if found is None:
        raise CheckpointError(f"{folder} has no checkpoint" + ("" if step is None else f" of step {step}"))
    try:
        view = RankView.of(read_index(found.path), 0, 1)
        for path, acceptable in view.differing.items():
            if path[0] == of and not acceptable and name_of(path) in view.index.tensors:
                raise CheckpointError(
                    f"cannot export {found.path}: {name_of(path)} differs between the {view.saved_ranks} ranks that "
                    "saved it. Load it on as many ranks, and save sharded tensors as DTensors"
                )
        _write(view.index, found.path, file, of)
    finally:
        if found.lock is not None:
            os.close(found.lock)
    return view.index.step


def header(tensors: Mapping[str, torch.Tensor]) -> tuple[bytes, dict[str, int]]:
    """Returns the start of a file with tensors like these, and the offset of each tensor's data, in ascending order."""
    codes = {ours: code for code, ours in SAFETENSORS.items()}
    entries: dict[str, Any] = {}
    at = 0
    # Wider dtypes come first, so that all tensors are aligned.
    for name, tensor in sorted(tensors.items(), key=lambda item: -item[1].itemsize):
        dtype = str(tensor.dtype).removeprefix("torch.")
        if dtype not in codes:
            raise CheckpointError(f"cannot export {name}: safetensors files do not support {dtype}")
        entries[name] = {"dtype": codes[dtype], "shape": tensor.shape, "data_offsets": [at, at + tensor.nbytes]}
        at += tensor.nbytes
    text = json.dumps({"__metadata__": {"format": "pt"}, **entries}, separators=(",", ":")).encode()
    start = (length := -(-len(text) // 8) * 8).to_bytes(8, "little") + text.ljust(length)
    return start, {name: len(start) + entry["data_offsets"][0] for name, entry in entries.items()}


def _write(index: Index, path: str, file: str, of: str) -> None:
    chosen = {name_of(each.path[1:]): each for each in index.tensors.values() if each.path[0] == of and each.path[1:]}
    if not chosen:
        raise CheckpointError(f"{path} has no tensors under {of!r}")
    like = {
        name: torch.empty(each.shape, dtype=getattr(torch, each.dtype), device="meta") for name, each in chosen.items()
    }
    start, offsets = header(like)
    new = f"{file}.{os.getpid()}.new"
    memory = Memory()
    try:
        with open(new, "wb") as stream:
            stream.write(start)
            for name in offsets:
                saved, whole = chosen[name], torch.empty_like(like[name], device="cpu")
                held = Held(saved.dtype, saved.shape, (full_box(saved.shape),))
                Loaded(State({name_of(saved.path): Tensor(saved.path, held, [whole])}), index, memory).install()
                stream.write(whole.reshape(-1).view(torch.uint8).numpy().data)
            stream.flush()
            os.fsync(stream.fileno())
        os.replace(new, file)
    except BaseException:
        os.unlink(new)
        raise


def import_safetensors(
    files: str | os.PathLike[str] | Sequence[str | os.PathLike[str]], model: nn.Module | MutableMapping[str, Any]
) -> None:
    """Loads a model with any sharding from the safetensors files that together hold its tensors.

    Floating-point dtypes are converted, and a tied tensor needs only one of its names. For a transformers model,
    tensors are renamed and fused as in `from_pretrained`. Each rank reads only its parts. Either everything is loaded
    or nothing is changed.
    """
    paths = [local_path(file) for file in ([files] if isinstance(files, (str, os.PathLike)) else files)]
    stored = read_files(paths)
    finish: list[Callable[[], None]] = []
    if isinstance(model, nn.Module):
        tensors, found = held_tensors(model), match(model, stored)
        sources, faults = found.sources, found.faults + [f"it has no {name}" for name in found.missing]
    else:
        with torch.no_grad():
            state = flatten(model)
        tensors, sources, finish = state.tensors, dict(stored), state.after
        faults = [
            f"it has no {name}" for name in (*tensors, *state.values) if name not in stored or name not in tensors
        ]
        for name in (name for name in tensors if name in stored):
            held = tensors[name].held
            faults += filter(None, [misfit(name, stored[name], getattr(torch, held.dtype), held.shape)])
    if message := listed(f"{', '.join(paths)} does not match the model", faults):
        raise CheckpointError(message)
    fill(tensors, sources, atomic=True)
    for step in finish:
        step()
