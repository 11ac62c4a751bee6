"""Paths that users pass to calls that work on mounted file systems."""

import os
import re

# pathlib reduces the two slashes to one.
_URL = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]*)://|(fs3):/")


def local_path(path: str | os.PathLike[str]) -> str:
    """Refuses a URL, which the kernel would take for a directory below the working directory."""
    if url := _URL.match(os.fsdecode(path)):
        # The rest of a URL may contain a password.
        raise ValueError(
            f"cannot use a URL ({url[1] or url[2]}://) as a path: mount the file system, and pass a path on the mount"
        )
    return os.fspath(path)
