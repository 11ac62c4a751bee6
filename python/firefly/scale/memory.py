"""Memory sizes of a rank, and their formatting."""

from collections.abc import Iterable

from torch import nn

from .tree import local, total_bytes

__all__ = ["format_bytes", "parameter_bytes"]


def parameter_bytes(parts: Iterable[nn.Module]) -> int:
    """Returns the bytes of the parameters that this rank holds between steps."""
    return total_bytes([local(param) for part in parts for param in part.parameters()])


def format_bytes(size: float) -> str:
    """Formats a number of bytes with three significant digits."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1000:
            return f"{size:.3g} {unit}"
        size /= 1000
    return f"{size:.3g} TB"
