"""The export of a sharded model as a directory that `from_pretrained` loads."""

import copy
import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from transformers.core_model_loading import revert_weight_conversion
from transformers.dynamic_module_utils import custom_object_save
from transformers.utils import ADAPTER_CONFIG_NAME, CONFIG_NAME, SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME

from firefly.checkpoint import CheckpointError
from firefly.checkpoint.matching import peft_model, transformers_model
from firefly.checkpoint.ranks import Ranks
from firefly.checkpoint.reading import listed
from firefly.checkpoint.safetensors import header
from firefly.checkpoint.state import original_name

from .gather import FullTensors
from .pretrained import read_json
from .routers import BIAS_NAMES

__all__ = ["save_pretrained"]

_WEIGHT_FILE = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")
_LAYER = re.compile(r".*?\.\d+\.")


def save_pretrained(model: nn.Module, directory: Path, dtype: torch.dtype | None, max_file_bytes: int) -> None:
    """Implements `Run.save_pretrained`."""
    ranks = Ranks(None)
    _, base = transformers_model(model)
    if base is None:
        raise TypeError(
            f"cannot save {directory}: {type(model).__name__} is not a transformers model; use "
            "firefly.checkpoint.export_safetensors"
        )
    full = FullTensors(model, ranks)
    # By name, whether each distinct parameter is trainable. A tied one appears once.
    own = {original_name(model, name): param.requires_grad for name, param in model.named_parameters()}
    parameters = {name: trainable for each in ranks.gather(own) for name, trainable in each.items()}
    export: _Model | _Adapter | None = None
    with ranks.together():
        if ranks.rank == 0:
            adapter = peft_model(model)
            _check_directory(directory, base, adapter is not None)
            # A routing bias needs f32, also in the models that keep it as a parameter.
            converted = {name for name in parameters if not name.endswith(BIAS_NAMES)}
            meta = {name: _cast(tensor, dtype if name in converted else None) for name, tensor in full.meta.items()}
            if adapter:
                export = _Adapter(adapter, base, meta, parameters)
            else:
                export = _Model(base, meta, parameters, max_file_bytes)
    groups = ranks.broadcast(export and export.groups)
    with _staging(directory, ranks) as staging:
        with ranks.together():
            if export:
                export.begin(staging)
        for group in groups:
            tensors = full.gather(group)
            with ranks.together():
                if export:
                    export.write(staging, {name: tensors.pop(name).to(meta[name].dtype) for name in group})


def _cast(tensor: torch.Tensor, dtype: torch.dtype | None) -> torch.Tensor:
    return tensor.to(dtype) if dtype and tensor.is_floating_point() else tensor


def _rebuild(base: Any) -> Any:
    """Returns the model that `from_pretrained` would build from the configuration, on the meta device."""
    kind: Any = next(each for each in type(base).__mro__ if not issubclass(each, FSDPModule))
    with torch.device("meta"):
        return kind(copy.deepcopy(base.config))


def _check_tensors(fresh: nn.Module, meta: Mapping[str, torch.Tensor]) -> None:
    """Rejects a model that was changed in a way that its configuration does not describe."""
    expected = fresh.state_dict()
    faults = [f"it has no {name}" for name in expected if name not in meta]
    for name, tensor in meta.items():
        if name not in expected:
            faults.append(f"{name} was added")
        elif expected[name].shape != tensor.shape:
            faults.append(f"{name} has the shape {list(tensor.shape)} instead of {list(expected[name].shape)}")
    if message := listed(f"cannot save {type(fresh).__name__}: the model differs from its configuration", faults):
        raise CheckpointError(f"{message}. Update model.config, or use firefly.checkpoint.export_safetensors")


def _check_directory(directory: Path, base: Any, is_adapter: bool) -> None:
    # `from_pretrained` would combine an adapter and a full model in one directory.
    other = directory / (CONFIG_NAME if is_adapter else ADAPTER_CONFIG_NAME)
    config = directory / CONFIG_NAME
    if not other.exists() and config.exists() and read_json(str(config)).get("model_type") != base.config.model_type:
        other = config
    if other.exists():
        raise CheckpointError(f"cannot save {directory}: {other} belongs to a different model; use another directory")


class _Model:
    """The writer of a full model. It receives one layer at a time."""

    def __init__(self, base: Any, meta: dict[str, torch.Tensor], parameters: Mapping[str, bool], limit: int) -> None:
        self._base, self._fresh = base, _rebuild(base)
        _check_tensors(self._fresh, meta)
        tied = self._fresh.all_tied_weights_keys
        for name, original in tied.items():
            if name in parameters and original in parameters:
                raise CheckpointError(
                    f"cannot save {type(self._fresh).__name__}: its configuration ties {name} to {original}, but they "
                    "are separate parameters. Set model.config.tie_word_embeddings = False"
                )
        skipped = {*tied, *(self._fresh._keys_to_ignore_on_save or ())}
        kept = {name: meta[name] for name in self._fresh.state_dict() if name not in skipped}
        self._dtype = next(tensor.dtype for tensor in kept.values() if tensor.is_floating_point())
        # A conversion may combine several tensors of one layer.
        layers: dict[str, list[str]] = {}
        for name in kept:
            layers.setdefault(layer.group() if (layer := _LAYER.match(name)) else "", []).append(name)
        self.groups = list(layers.values())
        stored = revert_weight_conversion(self._fresh, kept)
        by_group = [revert_weight_conversion(self._fresh, {n: kept[n] for n in group}) for group in self.groups]
        if sorted(name for each in by_group for name in each) != sorted(stored):
            self.groups = [list(kept)]
        self._files = _split(stored, limit)
        self._places: dict[str, tuple[str, int]] = {}

    def begin(self, staging: Path) -> None:
        """Writes everything but the tensors' data."""
        config = self._fresh.config
        config.architectures, config.dtype = [type(self._fresh).__name__], self._dtype
        # Weights that were loaded from FP8 files are no longer quantised.
        vars(config).pop("quantization_config", None)
        if self._fresh._auto_class is not None:
            custom_object_save(self._fresh, staging, config=config)
        config.save_pretrained(staging)
        if self._fresh.can_generate():
            self._base.generation_config.save_pretrained(staging)
        for file, tensors in self._files.items():
            start, offsets = header(tensors)
            (staging / file).write_bytes(start)
            self._places.update({name: (file, offset) for name, offset in offsets.items()})
        if len(self._files) > 1:
            size = sum(tensor.nbytes for tensors in self._files.values() for tensor in tensors.values())
            files = {name: file for name, (file, _) in self._places.items()}
            index = {"metadata": {"total_size": size}, "weight_map": files}
            (staging / SAFE_WEIGHTS_INDEX_NAME).write_text(json.dumps(index, indent=2, sort_keys=True))

    def write(self, staging: Path, tensors: dict[str, torch.Tensor]) -> None:
        for name, tensor in revert_weight_conversion(self._fresh, tensors).items():
            file, offset = self._places[name]
            with open(staging / file, "r+b") as stream:
                stream.seek(offset)
                stream.write(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)


def _split(tensors: Mapping[str, torch.Tensor], limit: int) -> dict[str, dict[str, torch.Tensor]]:
    """Assigns tensors to files of at most `limit` bytes. A larger tensor gets a file of its own."""
    files: list[dict[str, torch.Tensor]] = []
    free = 0
    for name, tensor in tensors.items():
        if not files or tensor.nbytes > free:
            files.append({})
            free = limit
        files[-1][name] = tensor
        free -= tensor.nbytes
    if len(files) == 1:
        return {SAFE_WEIGHTS_NAME: files[0]}
    return {f"model-{number:05}-of-{len(files):05}.safetensors": each for number, each in enumerate(files, 1)}


class _Adapter:
    """The writer of PEFT adapters. They are small, so PEFT itself writes them in one piece."""

    def __init__(self, adapter: Any, base: Any, meta: dict[str, torch.Tensor], parameters: Mapping[str, bool]) -> None:
        import peft

        # A pipeline stage lacks layers, and PEFT would leave out their adapters.
        (first, config), *others = copy.deepcopy(adapter.peft_config).items()
        with torch.device("meta"):
            self._fresh = peft.get_peft_model(_rebuild(base), config, first, low_cpu_mem_usage=True)
            for name, config in others:
                self._fresh.add_adapter(name, config, low_cpu_mem_usage=True)
        _check_tensors(self._fresh, meta)
        for name, config in self._fresh.peft_config.items():
            config.base_model_name_or_path = adapter.peft_config[name].base_model_name_or_path
        self._meta = meta
        states = [peft.get_peft_model_state_dict(self._fresh, meta, name) for name in adapter.peft_config]
        wanted = {tensor for state in states for tensor in state.values()}
        self.groups = [[name for name, tensor in meta.items() if tensor in wanted]]
        lost = [name for name, trainable in parameters.items() if trainable and meta[name] not in wanted]
        if message := listed("cannot save the adapter: it does not include these trainable parameters", lost):
            raise CheckpointError(f"{message}. Add their modules to `modules_to_save`")

    def begin(self, staging: Path) -> None:
        """PEFT writes its configuration together with the tensors."""

    def write(self, staging: Path, tensors: dict[str, torch.Tensor]) -> None:
        self._fresh.save_pretrained(str(staging), state_dict=self._meta | tensors)


@contextmanager
def _staging(directory: Path, ranks: Ranks) -> Iterator[Path]:
    """Yields a temporary directory on rank 0, whose files replace those in `directory` once all are complete."""
    staging = directory
    with ranks.together():
        if ranks.rank == 0:
            directory.mkdir(parents=True, exist_ok=True)
            staging = Path(tempfile.mkdtemp(prefix=".incomplete-", dir=directory))
    try:
        yield staging
        with ranks.together():
            if ranks.rank == 0:
                _commit(staging, directory)
    finally:
        if ranks.rank == 0:
            shutil.rmtree(staging, ignore_errors=True)


def _commit(staging: Path, directory: Path) -> None:
    files = [file for file in staging.rglob("*") if file.is_file()]
    for file in files:
        _sync(file)
    # `from_pretrained` looks for this file first. Without it, a crash cannot leave a loadable mix of two models.
    entry_points = (SAFE_WEIGHTS_NAME, SAFE_WEIGHTS_INDEX_NAME)
    names = {file.name for file in files}
    old = [file for file in directory.iterdir() if _WEIGHT_FILE.fullmatch(file.name)]
    if SAFE_WEIGHTS_INDEX_NAME in names:
        for name in entry_points:
            (directory / name).unlink(missing_ok=True)
    for file in sorted(files, key=lambda file: file.name in entry_points):
        target = directory / file.relative_to(staging)
        target.parent.mkdir(exist_ok=True)
        file.replace(target)
    for file in old:
        if file.name not in names and names.intersection(entry_points):
            file.unlink(missing_ok=True)
    _sync(directory)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
