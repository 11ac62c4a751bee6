"""The fsspec file system."""

import errno
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem, make_path_posix
from fsspec.utils import stringify_path

from . import _paths
from ._client import library
from ._files import CachedReader, Reader
from ._ranges import per_path, read_ranges
from ._writer import Codec, Writer

Info = dict[str, Any]
MISSING = (FileNotFoundError, NotADirectoryError)
UNRESOLVABLE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
WRITE_MODES = ("wb", "xb", "ab")
FILE_MODE, DIRECTORY_MODE = 0o666, 0o777
# The temporary names of fs3/vfs.
INCOMPLETE = re.compile(r"\.ff-part-[0-9a-f-]+")


def _raise_unless_missing(error: OSError) -> None:
    if error.errno not in UNRESOLVABLE:
        raise error


def _as_text(path: Any) -> str:
    text = stringify_path(path)
    if "\0" in text:
        raise ValueError(f"invalid path {text!r}: it contains a NUL character")
    return text


def _is_called_from(module: str, depth: int = 1) -> bool:
    return sys._getframe(depth + 1).f_globals.get("__name__") == module


def _mode_of_copy(usual: int, source: int) -> int:
    """A new copy gives other users no rights that they lack for its source."""
    return usual & (source | 0o700)


def _copy_links(plan: _paths.Plan, read_link: Callable[[str], str], destination: AbstractFileSystem) -> None:
    for link, copy in plan.links:
        target = read_link(link)
        destination.makedirs(destination._parent(copy), exist_ok=True)
        with suppress(FileNotFoundError):
            destination.rm_file(copy)
        # LocalFileSystem.symlink would make a relative target absolute.
        (destination.symlink if isinstance(destination, Fs3FileSystem) else os.symlink)(target, copy)


class Fs3FileSystem(AbstractFileSystem):
    """fs3 without a mount. `fs3://data/a` and `fs3:///data/a` both name the file `/data/a`.

    state       the state directory, with `cluster.toml` and the credential; by default the one that `ff` uses
    auto_mkdir  whether writing a file creates its missing parent directories

    Each process connects at its first operation. An instance can be pickled, and used in a forked child.
    """

    protocol = "fs3"
    root_marker = "/"

    def __init__(self, state: str | os.PathLike[str] | None = None, auto_mkdir: bool = True, **options: Any) -> None:
        super().__init__(**options)
        self.state = None if state is None else os.path.abspath(state)
        self.auto_mkdir = auto_mkdir

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        names = _as_text(path).removeprefix("fs3://").split("/")
        return "/" + "/".join(name for name in names if name not in ("", "."))

    def _call(self, operation: str, path: str, **arguments: object) -> Any:
        return getattr(library().Client(self.state), operation)(self._strip_protocol(path), **arguments)

    def info(self, path: str, **kwargs: Any) -> Info:
        info = self._call("stat", path, follow=False)
        if is_link := info["type"] == "link":
            info = self._call("stat", path, follow=True)
        return {"name": self._strip_protocol(path), **info, "islink": is_link}

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            listed = [(os.fsdecode(name), info) for name, info in self._call("list", path)]
        except NotADirectoryError:
            entries = [self.info(path)]
        else:
            entries = [
                {"name": f"{path.rstrip('/')}/{name}", **info, "islink": info["type"] == "link"}
                for name, info in listed
                if not INCOMPLETE.fullmatch(name)
            ]
        entries.sort(key=lambda entry: entry["name"])
        return [self._follow(entry) for entry in entries] if detail else [entry["name"] for entry in entries]

    def _follow(self, entry: Info) -> Info:
        """Shows a link to a file as that file. Links to directories stay links, so that `walk` cannot loop."""
        if entry["type"] != "link":
            return entry
        try:
            target = self.info(entry["name"])
        except OSError as error:
            if error.errno not in (*UNRESOLVABLE, errno.EACCES):
                raise
            return entry
        return target if target["type"] == "file" else entry

    # fsspec's versions of these ignore every error, so an unreachable cluster would look empty.

    def _type(self, path: str, follow: bool = True) -> str | None:
        try:
            return self._call("stat", path, follow=follow)["type"]
        except OSError as error:
            if error.errno not in UNRESOLVABLE:
                raise
            return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def islink(self, path: str) -> bool:
        return self._type(path, follow=False) == "link"

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Iterator[Any]:
        # fsspec does not pass `on_error` to subdirectories, so there the default applies.
        return super().walk(path, maxdepth, topdown, on_error or _raise_unless_missing, **kwargs)

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **kwargs: Any
    ) -> Any:
        found = super().find(path, maxdepth, withdirs, detail, **kwargs)
        if detail and _is_called_from("pyarrow.fs"):
            # pyarrow refuses names that do not start with the directory as its user has spelled it.
            given, full = path.rstrip("/"), self._strip_protocol(path).rstrip("/")
            return {given + name.removeprefix(full): info for name, info in found.items()}
        return found

    def expand_path(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> list[str]:
        # A mapper calls `cat`, and its keys are never patterns.
        if _is_called_from("fsspec.mapping", depth=2):
            return self._strip_protocol([path] if isinstance(path, str) else path)
        if kwargs.get("assume_literal"):
            return super().expand_path(path, recursive, maxdepth, **kwargs)
        return list(_paths.expand(self, path, recursive, maxdepth, follow=True))

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        if self._strip_protocol(path) == self.root_marker:
            raise FileExistsError(errno.EEXIST, "cannot create /: it exists")
        if create_parents:
            # If the parent is not a directory, the next call reports that.
            with suppress(FileExistsError):
                self._call("mkdir", self._parent(path), parents=True, mode=DIRECTORY_MODE)
        self._call("mkdir", path, parents=False, mode=DIRECTORY_MODE)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self._call("mkdir", path, parents=True, mode=DIRECTORY_MODE)
        else:
            self.mkdir(path)

    def _copy_directory(self, path: str, source_mode: int) -> None:
        self.makedirs(self._parent(path), exist_ok=True)
        self._call("mkdir", path, parents=True, mode=_mode_of_copy(DIRECTORY_MODE, source_mode))

    def rmdir(self, path: str) -> None:
        self._call("rmdir", path)

    def rm_file(self, path: str) -> None:
        self._call("remove", path, recursive=False)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        if path == []:
            return
        if _is_called_from("fsspec.mapping"):
            # A missing key such as `run[1]` must not stand for `run1`.
            for key in [path] if isinstance(path, str) else path:
                self._call("remove", key, recursive=bool(recursive))
            return
        is_limited = recursive and maxdepth is not None
        for one in reversed(_paths.expand(self, path, is_limited, maxdepth, follow=False)):
            if is_limited and self._type(one, follow=False) == "directory":
                self.rmdir(one)
            else:
                self._call("remove", one, recursive=bool(recursive))

    def symlink(self, target: str, path: str) -> None:
        """Creates a symbolic link at `path`. A relative target starts at the link's directory."""
        self._call("symlink", path, target=_as_text(target))

    def _read_link(self, path: str) -> str:
        return os.fsdecode(self._call("read_link", path))

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        self.makedirs(self._parent(path2), exist_ok=True)
        if not self.exists(path1):
            raise FileNotFoundError(errno.ENOENT, f"cannot copy {path1}: no such file or directory")
        source = self.info(path1)
        if source["type"] == "directory":
            self._copy_directory(path2, source["mode"])
        elif self.exists(path2) and self.info(path2)["ino"] == source["ino"]:
            raise shutil.SameFileError(f"cannot copy {path1} to {path2}: they are the same file")
        else:
            self._call("copy", path1, to=self._strip_protocol(path2), mode=_mode_of_copy(FILE_MODE, source["mode"]))

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **kwargs: Any,
    ) -> None:
        plan = _paths.plan((self, path1), (self, path2), recursive, maxdepth)
        super().copy(plan.sources, plan.destinations, recursive, on_error=on_error, **kwargs)
        _copy_links(plan, self._read_link, self)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        local, lpath = LocalFileSystem(), lpath if isinstance(lpath, list) else make_path_posix(lpath)
        plan = _paths.plan((self, rpath), (local, lpath), recursive, maxdepth)
        super().get(plan.sources, plan.destinations, callback=callback, **kwargs)
        _copy_links(plan, self._read_link, local)

    def get_file(self, rpath: str, lpath: Any, *args: Any, **kwargs: Any) -> None:
        if not isinstance(lpath, (str, os.PathLike)):
            super().get_file(rpath, lpath, *args, **kwargs)
            return
        source = self.info(rpath)
        if source["type"] == "directory":
            os.makedirs(lpath, _mode_of_copy(DIRECTORY_MODE, source["mode"]), exist_ok=True)
            return
        if os.path.isfile(lpath):
            local = os.stat(lpath)
            # A mount shows fs3's inode numbers. The time rules out a coincidence.
            if source["ino"] == local.st_ino and abs(source["mtime"] - local.st_mtime) < 1e-3:
                raise shutil.SameFileError(f"cannot copy {rpath} to {lpath}: they are the same file")
        elif not os.path.lexists(lpath):
            # An unreadable source must leave no empty copy.
            self.open(rpath).close()
            os.makedirs(os.path.dirname(os.path.abspath(lpath)), exist_ok=True)
            os.close(os.open(lpath, os.O_WRONLY | os.O_CREAT, _mode_of_copy(FILE_MODE, source["mode"])))
        super().get_file(rpath, lpath, *args, **kwargs)

    def put_file(self, lpath: str, rpath: str, *args: Any, **kwargs: Any) -> None:
        source_mode = os.stat(lpath).st_mode
        if os.path.isdir(lpath):
            self._copy_directory(rpath, source_mode)
        else:
            super().put_file(lpath, rpath, *args, permissions=_mode_of_copy(FILE_MODE, source_mode), **kwargs)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        lpath = make_path_posix(lpath) if isinstance(lpath, str) else lpath
        plan = _paths.plan((LocalFileSystem(), lpath), (self, rpath), recursive, maxdepth)
        super().put(plan.sources, plan.destinations, callback=callback, **kwargs)
        _copy_links(plan, os.readlink, self)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        path1, path2 = stringify_path(path1), stringify_path(path2)
        is_one_path = isinstance(path1, str) and isinstance(path2, str) and not _paths.is_pattern(self, path1)
        if is_one_path and self._strip_protocol(path1) == self._strip_protocol(path2):
            self._rename(path1, path2)
        elif not is_one_path:
            self._move_each(path1, path2, recursive, maxdepth)
        elif (maxdepth is not None or path1.endswith("/")) and self._type(path1, follow=False) == "directory":
            self._move_each(path1, path2, True, maxdepth)
        elif path2.endswith("/") or self.isdir(path2):
            destination = f"{path2}/{os.path.basename(self._strip_protocol(path1))}"
            if self.exists(destination):
                raise FileExistsError(errno.EEXIST, f"cannot move {path1} into {path2}: that name exists there")
            self._rename(path1, destination)
        else:
            self._rename(path1, path2)

    def _rename(self, source: str, destination: str) -> None:
        self.makedirs(self._parent(destination), exist_ok=True)
        self._call("rename", source, to=self._strip_protocol(destination))

    def _move_each(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> None:
        """Renames the files that `copy` would copy. Copying and then removing would lose a file moved onto itself."""
        plan, directories = _paths.plan((self, path1), (self, path2), recursive, maxdepth, follow=False), []
        sources: dict[str, str] = {}
        for source, destination in zip(plan.sources, plan.destinations, strict=True):
            other = sources.setdefault(self._strip_protocol(destination), source)
            if other != source and not (self.isdir(other) and self.isdir(source)):
                raise FileExistsError(errno.EEXIST, f"cannot move both {other} and {source} to {destination}")
        for source, destination in zip(plan.sources, plan.destinations, strict=True):
            if self._type(source, follow=False) != "directory":
                self._rename(source, destination)
            elif self._strip_protocol(source) != self._strip_protocol(destination):
                self._copy_directory(destination, self.info(source)["mode"])
                directories.append(source)
        for directory in reversed(directories):
            # Unlike `ls`, this shows incomplete files.
            if not self._call("list", directory):
                self.rmdir(directory)

    def chmod(self, path: str, mode: int) -> None:
        self._call("chmod", path, mode=mode)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self._call("touch", path)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        return self.cat_ranges([path], [start], [end], on_error="raise")[0]

    def cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: Any = None, on_error: str = "return", **kwargs: Any
    ) -> list[Any]:
        """Reads all ranges as one batch, and opens each file once. Bounds have the meaning that they have in slices.

        `max_gap` only suggests how to merge requests, and has no effect."""
        if not isinstance(paths, list):
            raise TypeError(f"cannot read ranges: `paths` must be a list, not {type(paths).__name__}")
        starts, ends = (per_path(bounds, len(paths)) for bounds in (starts, ends))
        if not len(paths) == len(starts) == len(ends):
            raise ValueError(f"cannot read ranges: got {len(paths)} paths, {len(starts)} starts and {len(ends)} ends")
        results = read_ranges(self.state, self._strip_protocol, list(zip(paths, starts, ends, strict=True)))
        for result in results if on_error != "return" else ():
            if isinstance(result, Exception):
                raise result
        return results

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: object = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        if mode in WRITE_MODES and (name := get_compression(self._strip_protocol(path), compression)):
            # fsspec would return the codec, which does not close the file below it.
            kwargs["codec"], compression = compr[name], None
        return super().open(path, mode, block_size, cache_options, compression, **kwargs)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: object = None,
        codec: Codec | None = None,
        permissions: int = FILE_MODE,
        **kwargs: Any,
    ) -> Reader | CachedReader | Writer:
        if mode == "rb" and kwargs.get("cache_type"):
            return CachedReader(self, path, block_size=block_size, cache_options=cache_options, **kwargs)
        if mode == "rb":
            return Reader(self.state, path)
        if mode not in WRITE_MODES:
            raise NotImplementedError(f"cannot open {path} with mode {mode!r}: fs3:// supports r, w, x and a")
        try:
            return Writer(self.state, path, mode, autocommit, codec, permissions)
        except MISSING:
            if not self.auto_mkdir:
                raise
        self.makedirs(self._parent(path), exist_ok=True)
        return Writer(self.state, path, mode, autocommit, codec, permissions)
