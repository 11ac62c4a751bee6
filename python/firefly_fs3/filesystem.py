"""The fsspec file system."""

import errno
import os
import time
from collections.abc import Iterator
from datetime import datetime, timezone
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.utils import stringify_path

from . import _client
from ._files import Reader, Writer

Info = dict[str, Any]
MISSING = (FileNotFoundError, NotADirectoryError)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, MISSING):
        raise error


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
        names = stringify_path(path).removeprefix("fs3://").split("/")
        return "/" + "/".join(name for name in names if name not in ("", "."))

    def _call(self, operation: str, path: str, **arguments: object) -> Any:
        return _client.call(_client.connection(self.state), operation, path=self._strip_protocol(path), **arguments)

    def info(self, path: str, **kwargs: Any) -> Info:
        return {"name": self._strip_protocol(path), **self._call("stat", path, follow=True)}

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            listed = self._call("list", path)
        except NotADirectoryError:
            entries = [self.info(path)]
        else:
            entries = [{"name": f"{path.rstrip('/')}/{_client.decode(name)}", **info} for name, info in listed]
        entries.sort(key=lambda entry: entry["name"])
        return [self._follow(entry) for entry in entries] if detail else [entry["name"] for entry in entries]

    def _follow(self, entry: Info) -> Info:
        """Shows a link to a file as that file. Links to directories stay links, so that `walk` cannot loop."""
        if entry["type"] != "link":
            return entry
        try:
            target = self.info(entry["name"])
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
                raise
            return entry
        return target if target["type"] == "file" else entry

    # fsspec's versions of these ignore every error, so an unreachable cluster would look empty.

    def _type(self, path: str, follow: bool = True) -> str | None:
        try:
            return self._call("stat", path, follow=follow)["type"]
        except MISSING:
            return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def lexists(self, path: str, **kwargs: Any) -> bool:
        return self._type(path, follow=False) is not None

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Iterator[Any]:
        # fsspec does not pass `on_error` to subdirectories, so there the default applies.
        return super().walk(path, maxdepth, topdown, on_error or _raise_unless_missing, **kwargs)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        if self._strip_protocol(path) == self.root_marker:
            raise FileExistsError(errno.EEXIST, "cannot create /: it exists")
        if create_parents:
            self._call("mkdir", self._parent(path), parents=True)
        self._call("mkdir", path, parents=False)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self._call("mkdir", path, parents=True)
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        self._call("rmdir", path)

    def rm_file(self, path: str) -> None:
        self._call("remove", path, recursive=False)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        is_limited = recursive and maxdepth is not None
        for one in reversed(self.expand_path(path, recursive=is_limited, maxdepth=maxdepth)):
            if is_limited and self._type(one, follow=False) == "directory":
                self.rmdir(one)
            else:
                self._call("remove", one, recursive=recursive)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self.makedirs(self._parent(path2), exist_ok=True)
            self._call("copy", path1, to=self._strip_protocol(path2))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        path1, path2 = stringify_path(path1), stringify_path(path2)
        is_one_path = isinstance(path1, str) and isinstance(path2, str) and not has_magic(path1)
        if is_one_path and self._strip_protocol(path1) == self._strip_protocol(path2):
            return
        if not is_one_path or maxdepth is not None or path1.endswith("/"):
            self._move_each(path1, path2, recursive, maxdepth)
            return
        if path2.endswith("/") or self.isdir(path2):
            path2 = f"{path2}/{os.path.basename(self._strip_protocol(path1))}"
        self.makedirs(self._parent(path2), exist_ok=True)
        self._call("rename", path1, to=self._strip_protocol(path2))

    def _move_each(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> None:
        """Renames the files that `copy` would copy. Copying and then removing would lose a file moved onto itself."""
        directories = []

        def move(source: str, destination: str, **kwargs: Any) -> None:
            if self._type(source, follow=False) == "directory":
                self.makedirs(destination, exist_ok=True)
                if self._strip_protocol(source) != self._strip_protocol(destination):
                    directories.append(source)
            else:
                self.makedirs(self._parent(destination), exist_ok=True)
                self._call("rename", source, to=self._strip_protocol(destination))

        mover = type(self)(self.state, skip_instance_cache=True)
        mover.cp_file = move  # type: ignore[method-assign, assignment]
        mover.copy(path1, path2, recursive=recursive, maxdepth=maxdepth, on_error="raise")
        for directory in reversed(directories):
            if not self.ls(directory, detail=False):
                self.rmdir(directory)

    def chmod(self, path: str, mode: int) -> None:
        self._call("chmod", path, mode=mode)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self._call("set_mtime", path, mtime_ns=time.time_ns())

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        with self.open(path, "rb") as file:
            first, last, _ = slice(start, end).indices(file.size)
            file.seek(first)
            return file.read(max(last - first, 0))

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: object = None,
        **kwargs: Any,
    ) -> Reader | Writer:
        if mode == "rb":
            return Reader(self.state, path)
        if mode not in ("wb", "xb", "ab"):
            raise NotImplementedError(f"cannot open {path} with mode {mode!r}: fs3:// supports r, w, x and a")
        try:
            return Writer(self.state, path, mode, autocommit)
        except FileNotFoundError:
            if not self.auto_mkdir:
                raise
        self.makedirs(self._parent(path), exist_ok=True)
        return Writer(self.state, path, mode, autocommit)
