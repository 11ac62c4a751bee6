"""Asynchronous, atomic checkpoints of distributed training state. See docs/checkpoint.md."""

from .checkpoints import Checkpoints
from .layout import CheckpointError
from .safetensors import export_safetensors, import_safetensors
from .state import RandomState

__all__ = ["CheckpointError", "Checkpoints", "RandomState", "export_safetensors", "import_safetensors"]
