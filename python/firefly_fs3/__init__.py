"""`fs3://` for fsspec: access to fs3 without a mount. See docs/library.md.

This is a package of its own, because importing `firefly` imports torch.
"""

from .filesystem import Fs3FileSystem

__all__ = ["Fs3FileSystem"]
