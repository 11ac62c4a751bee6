"""Random calls on `fs3://` and on fsspec's LocalFileSystem, which must agree apart from the list in docs/library.md."""

import errno
import os
import random
from collections.abc import Callable
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem

# As a pattern, the third name matches the fourth.
NAMES = ("a", "b", "r[1]", "r1")

Tree = dict[str, tuple[Any, ...]]
Call = Callable[[AbstractFileSystem, str, str, bytes], Any]


def write(mode: str, **options: Any) -> Call:
    def call(fs: AbstractFileSystem, path: str, _: str, data: bytes) -> None:
        with fs.open(path, mode, **options) as file:
            file.write(data if "b" in mode else data.hex())

    return call


def symlink(fs: AbstractFileSystem, path: str, other: str, _: bytes) -> None:
    (os.symlink if isinstance(fs, LocalFileSystem) else fs.symlink)(os.path.basename(other), path)


CALLS: dict[str, Call] = {
    "write": write("wb"),
    "write text": write("w"),
    "write compressed": write("wb", compression="bz2"),
    "write exclusively": write("xb"),
    "append": write("ab"),
    "write without close": lambda fs, path, _, data: fs.open(path, "wb").write(data),
    "pipe": lambda fs, path, _, data: fs.pipe(path, data),
    "touch": lambda fs, path, _, data: fs.touch(path, truncate=len(data) % 2 == 0),
    "symlink": symlink,
    "mkdir": lambda fs, path, _, data: fs.mkdir(path, create_parents=len(data) % 2 == 0),
    "makedirs": lambda fs, path, _, data: fs.makedirs(path, exist_ok=len(data) % 2 == 0),
    "chmod": lambda fs, path, _, data: fs.chmod(path, 0o700 | len(data) * 9),
    "rmdir": lambda fs, path, *_: fs.rmdir(path),
    "rm_file": lambda fs, path, *_: fs.rm_file(path),
    "rm": lambda fs, path, *_: fs.rm(path),
    "rm -r": lambda fs, path, *_: fs.rm(path, recursive=True),
    "rm with maxdepth": lambda fs, path, *_: fs.rm(path, recursive=True, maxdepth=99),
    "mv": lambda fs, path, other, _: fs.mv(path, other, recursive=True),
    "cp": lambda fs, path, other, _: fs.cp(path, other),
    "cp -r": lambda fs, path, other, _: fs.cp(path, other, recursive=True),
    "cp_file": lambda fs, path, other, _: fs.cp_file(path, other),
    "cat_file": lambda fs, path, _, data: fs.cat_file(path, len(data) // 2),
    "info": lambda fs, path, *_: [fs.info(path)[key] for key in ("type", "islink")],
    "tests": lambda fs, path, *_: [test(path) for test in (fs.exists, fs.lexists, fs.isfile, fs.isdir, fs.islink)],
    "ls": lambda fs, path, *_: sorted(fs.ls(path, detail=False)),
    "find": lambda fs, path, _, data: fs.find(path, withdirs=len(data) % 2 == 0),
    "glob": lambda fs, path, *_: fs.glob(f"{path}/*"),
}


class Reference(LocalFileSystem):
    """fsspec's local file system, except that new copies get no wider mode than their source, as with `cp`."""

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        is_new = not os.path.exists(path2)
        super().cp_file(path1, path2, **kwargs)
        if is_new:
            os.chmod(path2, os.stat(path2).st_mode & (os.stat(path1).st_mode | 0o700))


def tree(fs: AbstractFileSystem, root: str) -> Tree:
    def describe(path: str, info: dict[str, Any]) -> tuple[Any, ...]:
        if info["islink"]:
            return "link", (os.readlink if isinstance(fs, LocalFileSystem) else fs._read_link)(path)
        return info["type"], info["mode"] & 0o777, fs.cat_file(path) if info["type"] == "file" else None

    found = fs.find(root, withdirs=True, detail=True)
    return {path.removeprefix(root): describe(path, info) for path, info in found.items() if path != root}


def outcome(call: Call, fs: AbstractFileSystem, root: str, paths: list[str], data: bytes) -> str | Exception:
    try:
        return repr(call(fs, root + paths[0], root + paths[1], data)).replace(root, "")
    except (OSError, ValueError) as error:
        return error.with_traceback(None)


def is_documented_difference(name: str, local: LocalFileSystem, path: str) -> bool:
    """Whether the call has another effect on `fs3://`, so that it must be left out."""
    if name in ("cp", "cp -r") and has_magic(path):
        return True
    if name == "cp -r":
        return any(local.islink(one) and not local.isfile(one) for one in local.find(path))
    if name == "rm with maxdepth" and has_magic(path):
        # LocalFileSystem takes even an existing directory's name for a pattern, and deletes the matches instead.
        return True
    return name in ("rm", "rm -r", "mv") and has_magic(path) and not local.lexists(path)


def agree(name: str, expected: str | Exception, actual: str | Exception) -> bool:
    if isinstance(expected, str) or isinstance(actual, str):
        return expected == actual
    if name == "mv" or getattr(actual, "errno", None) == errno.ELOOP:
        return isinstance(expected, OSError) and isinstance(actual, OSError)
    if name == "rm" and isinstance(expected, ValueError):
        return isinstance(actual, IsADirectoryError)
    return type(expected) is type(actual)


def compare(fs: AbstractFileSystem, root: str, local_root: str, seed: int, steps: int) -> set[str]:
    """Returns the calls that succeeded at least once."""
    local, rng, history, succeeded = Reference(auto_mkdir=True), random.Random(seed), [], set()
    expected_tree: Tree = {}

    def random_path() -> str:
        known = rng.choice(["", *expected_tree])
        if known and (rng.random() < 0.55 or known.count("/") > 3):
            return known
        return "/".join([rng.choice(["", known]), *rng.choices(NAMES, k=rng.choice([1, 1, 2]))])

    for _ in range(steps):
        name, paths, data = rng.choice(list(CALLS)), [random_path(), random_path()], rng.randbytes(rng.randrange(8))
        if is_documented_difference(name, local, local_root + paths[0]):
            continue
        history.append((name, *paths, len(data)))
        expected = outcome(CALLS[name], local, local_root, paths, data)
        actual = outcome(CALLS[name], fs, root, paths, data)
        context = f"seed {seed}, tree {expected_tree}, last calls {history[-3:]}"
        assert agree(name, expected, actual), (actual, expected, context)
        expected_tree, actual_tree = tree(local, local_root), tree(fs, root)
        assert actual_tree == expected_tree, (set(actual_tree.items()) ^ set(expected_tree.items()), context)
        if isinstance(actual, str):
            succeeded.add(name)
    return succeeded
