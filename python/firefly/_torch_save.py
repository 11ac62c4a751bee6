"""Keeps a file whole when `torch.save` is refused because of a failed collective.

torch truncates the file before it reads any tensor. A locked tensor would then cost the previous checkpoint too.
"""

import os
import shutil
import tempfile

import torch.serialization

from ._failure import backend_failure


class _Writer(torch.serialization._open_zipfile_writer_file):
    """After a failed collective, replaces an existing file only by a complete one."""

    def __init__(self, name: str) -> None:
        self._replaces = None
        if backend_failure() and os.path.isfile(name):
            self._replaces = os.path.realpath(name)
            directory, base = os.path.split(self._replaces)
            descriptor, name = tempfile.mkstemp(prefix="incomplete-", suffix=f"-{base}", dir=directory)
            os.close(descriptor)
        super().__init__(name)

    def __exit__(self, *raised: object) -> None:
        if self._replaces is None:
            return super().__exit__(*raised)
        try:
            super().__exit__(*raised)
            if raised[0] is None:
                shutil.copymode(self._replaces, self.name)
                os.replace(self.name, self._replaces)
        finally:
            if os.path.exists(self.name):
                os.remove(self.name)


def install() -> None:
    torch.serialization._open_zipfile_writer_file = _Writer  # type: ignore[misc]
