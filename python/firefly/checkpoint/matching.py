"""The matching of a model's tensors with those in safetensors files: wrappers, ties and conversions."""

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from .foreign import Source, Stored, equal, misfit
from .state import Tensor, flatten, named_tensors, original_name

__all__ = ["Match", "held_tensors", "match", "peft_model", "transformers_model"]

# PEFT moves a module's own tensors into these children.
_PEFT_CHILDREN = re.compile(r"\.(base_layer|original_module|modules_to_save\.[^.]+)(?=\.)")


@dataclass
class Match:
    """What the files offer for a model."""

    sources: dict[str, Source]
    """By the name in the model."""
    missing: dict[str, str]
    """The model's tensors without a source, each with the name that it would have in a file."""
    unused: list[str]
    """The stored tensors that the model lacks."""
    faults: list[str]


def transformers_model(model: nn.Module) -> tuple[str, Any]:
    """Returns the outermost transformers model in `model` and the prefix of its tensors, or "" and None."""
    modeling = sys.modules.get("transformers.modeling_utils")
    for name, module in model.named_modules() if modeling else ():
        if modeling and isinstance(module, modeling.PreTrainedModel):
            return original_name(model, f"{name}.".lstrip(".")), module
    return "", None


def peft_model(model: nn.Module) -> Any:
    """Returns the `PeftModel` in `model`, or None."""
    peft = sys.modules.get("peft")
    return next((each for each in model.modules() if isinstance(each, peft.PeftModel)), None) if peft else None


def held_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Returns this rank's parts of a model's tensors, by their names in the unsharded model."""
    with torch.no_grad():
        return {name.removeprefix("model."): each for name, each in flatten({"model": model}).tensors.items()}


def match(model: nn.Module, stored: Mapping[str, Stored]) -> Match:
    """Finds the source of each tensor of a model, which may be sharded or on the meta device. Changes nothing."""
    tensors = named_tensors(model)
    prefix, base = transformers_model(model)
    keys = {name: name for name in tensors}
    offered: dict[str, Source] = dict(stored)
    # Files of the whole wrapper, as `export_safetensors` writes them, already have the model's names.
    if base is not None and not (prefix and any(name in stored for name in tensors if name.startswith(prefix))):
        from .conversion import convert

        keys = {name: _PEFT_CHILDREN.sub("", name).removeprefix(prefix) for name in tensors}
        offered = convert(base, stored, {keys[name]: tensors[name] for name in tensors if name.startswith(prefix)})
    found = Match({}, {}, sorted(offered.keys() - keys.values()), [])
    aliases: dict[torch.Tensor, list[str]] = {}
    for name, tensor in tensors.items():
        aliases.setdefault(tensor, []).append(name)
    # A pipeline stage or a PEFT copy may hold only one name of a tied tensor.
    declared = getattr(base, "all_tied_weights_keys", {})
    for tensor, names in aliases.items():
        own = [keys[name] for name in names]
        present = [key for key in own if key in offered] or [key for key in _tied(own, declared) if key in offered][:1]
        if not present:
            found.missing.update({name: keys[name] for name in names})
            continue
        source = offered[present[0]]
        if fault := misfit(present[0], source, tensor.dtype, tuple(tensor.shape)):
            found.faults.append(fault)
        for other in present[1:]:
            if offered[other] is not source and not equal(source, offered[other]):
                found.faults.append(f"the model ties {present[0]} and {other}, but their stored values differ")
        found.sources.update(dict.fromkeys(names, source))
    if base is not None:
        # The model knows which tensors its older files lack or have in addition.
        report = SimpleNamespace(missing_keys=set(found.missing.values()), unexpected_keys=set(found.unused))
        base._adjust_missing_and_unexpected_keys(report)
        found.missing = {name: key for name, key in found.missing.items() if key in report.missing_keys}
        found.unused = sorted(report.unexpected_keys)
    return found


def _tied(names: list[str], declared: Mapping[str, str]) -> list[str]:
    """Returns the names that transformers ties to `names`. `declared` maps each copy to its original."""
    originals = [declared.get(name, name) for name in names]
    return originals + [name for name, original in declared.items() if original in originals]
