"""The loading of a Hugging Face directory or hub model into a sharded model."""

import json
import os
import re
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from transformers import GenerationConfig
from transformers.utils import CONFIG_NAME, GENERATION_CONFIG_NAME, SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME
from transformers.utils.hub import cached_file

from firefly._logging import get_logger
from firefly.checkpoint import CheckpointError
from firefly.checkpoint.foreign import Source, fill, read_files
from firefly.checkpoint.matching import Match, held_tensors, match, peft_model, transformers_model
from firefly.checkpoint.ranks import Ranks
from firefly.checkpoint.reading import listed
from firefly.checkpoint.state import named_tensors

from .quantized import dequantized
from .world import is_dry_run

__all__ = ["Pretrained", "read_json"]

_log = get_logger("firefly.scale")


class Pretrained:
    """The stored weights of a model. All ranks create it together, before the model is sharded."""

    def __init__(self, model: nn.Module, name: str | os.PathLike[str]) -> None:
        """Finds or downloads the files, and checks them against the model. Every rank raises if one fails."""
        self._name = os.fspath(name)
        self._sources: dict[str, Source] = {}
        self.tensors: set[torch.Tensor] = set()
        """The model's tensors that will be loaded, and so need no initialisation."""
        # A dry run has no weights to fill.
        self._ranks = None if is_dry_run() else Ranks(None)
        if self._ranks:
            with self._ranks.together():
                self._prepare(model)

    def load(self, model: nn.Module) -> None:
        """Reads this rank's shards of the sharded model."""
        if self._ranks:
            with self._ranks.together():
                fill(held_tensors(model), self._sources, atomic=False)

    def _prepare(self, model: nn.Module) -> None:
        prefix, base = transformers_model(model)
        if base is None:
            raise TypeError(
                f"cannot load {self._name}: {type(model).__name__} is not a transformers model; use "
                "firefly.checkpoint.import_safetensors after run.shard"
            )
        adapter = peft_model(model)
        _check_adapters(adapter, self._name)
        # The weights must be of the revision that the configuration came from.
        self._revision = getattr(base.config, "_commit_hash", None) if base.name_or_path == self._name else None
        config = self._config(base)
        stored = read_files(self._weight_files())
        if quantization := config.get("quantization_config"):
            stored = dequantized(stored, quantization)
        found = match(model, stored)
        adapter_prefix = getattr(getattr(adapter, "base_model", None), "prefix", None)
        # Adapters and the modules of a wrapper keep their own initialisation.
        missing = {
            key
            for name, key in found.missing.items()
            if name.startswith(prefix) and not (adapter_prefix and f".{adapter_prefix}" in name)
        }
        same_class = type(base).__name__ in (config.get("architectures") or [type(base).__name__])
        new = set() if same_class else {key for key in missing if _is_head(base, key)}
        faults = [*found.faults, *(f"it has no {key}" for key in sorted(missing - new)), *_surplus(found)]
        if message := listed(f"cannot load {self._name} into {type(base).__name__}", faults):
            raise CheckpointError(f"{message}. Build the model from the configuration that belongs to these weights")
        if self._ranks and self._ranks.rank == 0:
            new |= {name for name in found.missing if not name.startswith(prefix)}
            for what, names in (("newly initialised", sorted(new)), ("not used", found.unused)):
                if message := listed(f"loading {self._name}, these tensors are {what}", names):
                    _log.warning("%s", message)
        if base.can_generate() and (file := self._file(GENERATION_CONFIG_NAME)):
            base.generation_config = GenerationConfig.from_dict(read_json(file))
        for each in adapter.peft_config.values() if adapter else ():
            each.base_model_name_or_path = each.base_model_name_or_path or self._name
        tensors = named_tensors(model)
        # `from_pretrained` keeps some tensors in f32, but `from_config` does not.
        for pattern, dtype in base._get_dtype_plan(base.dtype).items():
            for name, tensor in tensors.items():
                if re.search(pattern, name) and tensor.is_floating_point():
                    tensor.data = tensor.data.to(dtype)
        self._sources, self.tensors = found.sources, {tensors[name] for name in found.sources}

    def _file(self, file: str) -> str | None:
        if os.path.isdir(self._name):
            path = os.path.join(self._name, file)
            return path if os.path.exists(path) else None
        if os.path.isabs(self._name) or os.path.exists(self._name):
            raise CheckpointError(f"cannot load {self._name}: it is not a directory; pass a directory or a hub name")
        return cached_file(self._name, file, revision=self._revision, _raise_exceptions_for_missing_entries=False)

    def _config(self, base: Any) -> dict[str, Any]:
        file = self._file(CONFIG_NAME)
        if file is None:
            raise CheckpointError(
                f"cannot load {self._name}: it has no {CONFIG_NAME}; pass a directory that `save_pretrained` wrote "
                "for a full model"
            )
        config = read_json(file)
        kinds = [each.get("model_type") for each in (config, *config.values()) if isinstance(each, dict)]
        if base.config.model_type not in kinds:
            raise CheckpointError(
                f"cannot load {self._name} into {type(base).__name__}: {file} describes the architecture {kinds[0]}, "
                f"not {base.config.model_type}. Build the model from that configuration"
            )
        if (quantization := config.get("quantization_config")) and quantization.get("quant_method") != "fp8":
            raise CheckpointError(
                f"cannot load {self._name}: {file} describes quantized weights of a method other than fp8; dequantize "
                "them"
            )
        return config

    def _weight_files(self) -> list[str]:
        if single := self._file(SAFE_WEIGHTS_NAME):
            return [single]
        index = self._file(SAFE_WEIGHTS_INDEX_NAME)
        if index is None:
            raise CheckpointError(
                f"cannot load {self._name}: it has neither {SAFE_WEIGHTS_NAME} nor {SAFE_WEIGHTS_INDEX_NAME}; copy "
                "the weights again, or convert them to safetensors with `save_pretrained`"
            )
        files = sorted(set(read_json(index).get("weight_map", {}).values()))
        return [self._file(file) or os.path.join(self._name, file) for file in files]


def read_json(file: str) -> dict[str, Any]:
    try:
        with open(file, encoding="utf-8") as stream:
            return dict(json.load(stream))
    except (ValueError, TypeError) as error:
        raise CheckpointError(f"cannot read {file}: it is not a JSON object ({error}); copy it again") from None


def _check_adapters(adapter: Any, name: str) -> None:
    """Rejects adapters that PEFT derived from the base weights, which had no values at that time."""
    for config in adapter.peft_config.values() if adapter else ():
        plain = config.peft_type == "LORA" and config.init_lora_weights in (True, False, "gaussian")
        if not plain or config.use_dora or config.trainable_token_indices:
            raise CheckpointError(
                f"cannot load {name} under this {type(config).__name__}: only plain LoRA is initialised independently "
                "of the base weights. Load the base model with `from_pretrained` before adding the adapter"
            )


def _is_head(base: Any, key: str) -> bool:
    """Whether a tensor belongs to a task head, which the files of another task may lack."""
    outside = base.base_model is not base and not key.startswith(f"{base.base_model_prefix}.")
    return outside or "pooler" in key.split(".")


def _surplus(found: Match) -> Iterator[str]:
    """Yields a fault for each unused tensor that shows a different model: one of another layer, or a bias."""

    def outline(name: str) -> str:
        return re.sub(r"\.\d+\.", ".*.", f".{name}")

    used = [outline(name) for name in found.sources]
    known = {*used, *(re.sub(r"\.weight$", ".bias", name) for name in used)}
    for name in found.unused:
        # The model may have a longer prefix than the file.
        if ".*." in (stored := outline(name)) and any(each.endswith(stored) for each in known):
            yield f"the model has no {name}"
