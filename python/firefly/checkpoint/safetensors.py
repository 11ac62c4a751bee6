"""Models from and for other programs: safetensors files with whole tensors."""

import json
import os
from collections.abc import MutableMapping, Sequence
from typing import Any

import torch
from torch import nn

from . import native
from .layout import ITEM_BYTES, SAFETENSORS, Box, CheckpointError, Held, Index, name_of, parse_foreign
from .memory import Memory
from .reading import Loaded, mismatches, read_header, read_index
from .state import State, Tensor, flatten

__all__ = ["export_safetensors", "import_safetensors"]


def export_safetensors(
    folder: str | os.PathLike[str], file: str | os.PathLike[str], of: str = "model", step: int | None = None
) -> int:
    """Writes the tensors of `state[of]` from a checkpoint into one file, and gives the checkpoint's step.

    Call it in one process. It takes no more memory than the largest tensor needs, twice.
    """
    folder, file = os.path.abspath(folder), os.fspath(file)
    found = native.find(folder, step)
    if found is None:
        raise CheckpointError(f"{folder} has no checkpoint" + ("" if step is None else f" of step {step}"))
    try:
        index = read_index(found.path)
        _write(index, found.path, file, of)
    finally:
        if found.lock is not None:
            os.close(found.lock)
    return index.step


def _write(index: Index, path: str, file: str, of: str) -> None:
    codes = {ours: code for code, ours in SAFETENSORS.items()}
    entries: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    chosen = [saved for saved in index.tensors.values() if saved.path[0] == of and len(saved.path) > 1]
    if not chosen:
        raise CheckpointError(f"{path} has no tensors under {of!r}")
    # Large elements first: so all are aligned.
    chosen.sort(key=lambda saved: -ITEM_BYTES[saved.dtype])
    at = 0
    for saved in chosen:
        name = name_of(saved.path[1:])
        if saved.dtype not in codes:
            raise CheckpointError(f"safetensors files have no {saved.dtype}, which {name} is")
        size = Box(saved.shape, saved.shape).elements * ITEM_BYTES[saved.dtype]
        entries[name] = {"dtype": codes[saved.dtype], "shape": saved.shape, "data_offsets": [at, at + size]}
        at += size
    text = json.dumps(entries, separators=(",", ":")).encode()
    text = text.ljust(-(-len(text) // 8) * 8)
    new = f"{file}.{os.getpid()}.new"
    memory = Memory()
    try:
        with open(new, "wb") as stream:
            stream.write(len(text).to_bytes(8, "little") + text)
            for saved in chosen:
                whole = torch.empty(saved.shape, dtype=getattr(torch, saved.dtype))
                held = Held(saved.dtype, saved.shape, (Box((0,) * len(saved.shape), saved.shape),))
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
    """Fills a model, sharded in whatever way, from the safetensors files that together hold its tensors by name.

    Each rank reads what it needs. Either everything is loaded or nothing is changed.
    """
    paths = [os.fspath(file) for file in ([files] if isinstance(files, (str, os.PathLike)) else files)]
    index = Index(0, 0, 0, 1, {}, {})
    for path in paths:
        index.tensors.update(parse_foreign(path, *read_header(path)).tensors)
    named = dict(model.state_dict()) if isinstance(model, nn.Module) else model
    with torch.no_grad():
        state = flatten(named)
    wrong = mismatches(state, index, ", ".join(paths))
    if wrong:
        raise CheckpointError(wrong)
    Loaded(state, index, Memory()).install()
