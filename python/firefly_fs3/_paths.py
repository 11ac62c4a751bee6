"""The expansion of patterns and trees for `rm`, `cp`, `mv`, `get` and `put`.

It follows fsspec's rules, except that a name that exists is never a pattern, and that links are recognised.
"""

import errno
import os
from glob import escape, has_magic
from typing import Any, NamedTuple

from fsspec import AbstractFileSystem
from fsspec.utils import other_paths, stringify_path


def is_pattern(fs: AbstractFileSystem, path: str) -> bool:
    return has_magic(path) and not fs.lexists(fs._strip_protocol(path))


def _matches(fs: AbstractFileSystem, pattern: str, maxdepth: int | None) -> list[str]:
    directory = fs._parent(pattern)
    while is_pattern(fs, directory):
        directory = fs._parent(directory)
    return fs.glob(escape(directory) + pattern.removeprefix(directory), maxdepth=maxdepth)


def expand(fs: AbstractFileSystem, paths: Any, recursive: bool, maxdepth: int | None, follow: bool) -> dict[str, bool]:
    """Maps each path, in sorted order, to whether it was named or matched, as opposed to found in a tree.

    With `follow`, a link of the first kind stands for its target. Other links are never followed.
    """
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")
    found: dict[str, bool] = {}
    for path in map(fs._strip_protocol, [paths] if isinstance(paths, (str, os.PathLike)) else paths):
        roots, depth = [path], maxdepth
        if is_pattern(fs, path):
            # The pattern itself is the first level.
            roots, depth = _matches(fs, path, maxdepth), maxdepth and maxdepth - 1
        elif recursive and follow and not fs.exists(path):
            continue
        for root in roots:
            if recursive and depth != 0 and (follow or not fs.islink(root)) and fs.isdir(root):
                for name in fs.find(root, maxdepth=depth, withdirs=True):
                    found.setdefault(name, False)
            found[root] = True
    if not found:
        raise FileNotFoundError(errno.ENOENT, f"no file or directory matches {paths}")
    return dict(sorted(found.items()))


class Plan(NamedTuple):
    """The work of a copy or a move."""

    sources: list[str]
    destinations: list[str]
    # Links within a tree that do not lead to a file, each with its destination. They are copied as links.
    links: list[tuple[str, str]]


def plan(
    source: tuple[AbstractFileSystem, Any],
    destination: tuple[AbstractFileSystem, Any],
    recursive: bool,
    maxdepth: int | None,
    follow: bool = True,
) -> Plan:
    """Pairs each source with its destination."""
    (fs, paths), (destination_fs, to) = source, destination
    if isinstance(paths, list) and isinstance(to, list):
        return Plan(paths, to, [])
    found, is_single, to = expand(fs, paths, recursive, maxdepth, follow), isinstance(paths, str), stringify_path(to)
    if is_single and (not recursive or maxdepth is not None):
        found = {path: is_root for path, is_root in found.items() if not fs.isdir(path)}
    result = Plan([], [], [])
    if not found:
        return result
    if is_single and is_pattern(fs, paths):
        keeps_name = len(found) == 1
    else:
        is_into = isinstance(to, str) and (to.endswith("/") or destination_fs.isdir(to))
        keeps_name = is_single and is_into and not paths.endswith("/")
    for (path, is_root), copy in zip(found.items(), other_paths(list(found), to, keeps_name, not is_single)):
        if follow and not is_root and fs.islink(path) and not fs.isfile(path):
            result.links.append((path, copy))
        else:
            result.sources.append(path)
            result.destinations.append(copy)
    return result
