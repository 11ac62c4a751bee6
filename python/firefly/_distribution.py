"""The check for a second distribution that installs the package `firefly`."""

import warnings
from pathlib import Path

__all__ = ["warn_of_conflict"]


def warn_of_conflict() -> None:
    """Warns if `firefly` is installed beside `firefly-cluster`. pip lets them overwrite each other's files."""
    packages = Path(__file__).parent.parent
    names = {path.name.partition("-")[0] for path in packages.glob("firefly*.dist-info")}
    if {"firefly", "firefly_cluster"} <= names:
        warnings.warn(
            f"the distributions firefly and firefly-cluster overwrite each other's files in {packages}; run "
            "`pip uninstall firefly firefly-cluster`, then install firefly-cluster again",
            stacklevel=3,
        )
