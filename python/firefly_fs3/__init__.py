"""`fs3://` for fsspec: access to fs3 without a mount. See docs/library.md.

This is a package of its own, because importing `firefly` imports torch.
"""

from typing import Any

__all__ = ["Fs3FileSystem"]


def __getattr__(name: str) -> Any:
    """`firefly` imports the library's loader from this package, and does not require fsspec."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from .filesystem import Fs3FileSystem

    return Fs3FileSystem
