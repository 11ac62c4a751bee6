"""Dotted paths of a model's modules and parameters."""

__all__ = ["join_path"]


def join_path(prefix: str, name: str) -> str:
    """The root module has the empty path."""
    return f"{prefix}.{name}" if prefix and name else prefix or name
