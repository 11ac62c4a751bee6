"""The guards that keep a job's Python on one version of its code. `agent/src/shim/code.rs` sets their variables.

They act inside each Python, because only it knows its environment and its imports: a script may activate any
environment. Every Python of such a job imports this file, so it imports little itself.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_EXIT_CANNOT_RUN = 126
# `code_check.c` checks a file that is opened with this otherwise pointless combination.
_CHECK_FLAGS = os.O_PATH | os.O_NOCTTY
_NAME_MODULUS = 2_147_483_629


def install() -> None:
    if snapshot := _Snapshot.of_job():
        snapshot.redirect_imports()
        sys.meta_path.insert(0, snapshot)
    _watch_modules()


def install_isolated() -> None:
    """The entry under `python -I` and `-E`. It runs in place of the environment's `sitecustomize`, and then runs that."""
    install()
    if (spec := PathFinder.find_spec("sitecustomize")) and spec.loader:
        from importlib.util import module_from_spec

        module = sys.modules[spec.name] = module_from_spec(spec)
        spec.loader.exec_module(module)


def _is_below(path: str, directory: str) -> bool:
    return (path + os.sep).startswith(directory + os.sep)


class _Snapshot:
    def __init__(self, copy: str, original: str, since_ms: int) -> None:
        self._copy, self._original, self._since_ms = copy, original, since_ms

    @classmethod
    def of_job(cls) -> _Snapshot | None:
        copy, _, original = os.environ.get("FIREFLY_CODE_COPY", "").partition(":")
        if not original:
            return None
        since_ms = int(os.environ["FIREFLY_CODE_CHECK"].split(",")[0])
        return cls(os.path.realpath(copy), os.path.realpath(original), since_ms)

    def _redirect(self, path: str) -> str:
        real = os.path.realpath(path)
        if not _is_below(real, self._original) or _is_below(real, self._copy):
            return path
        new = self._copy + real[len(self._original) :]
        # Ignored directories, such as `.venv`, are absent or lead back. setuptools names a module without its suffix.
        is_copied = os.path.exists(new) or os.path.exists(new + ".py")
        return new if is_copied and _is_below(os.path.realpath(new), self._copy) else path

    def redirect_imports(self) -> None:
        """An editable install is an entry of `sys.path`, or a finder."""
        sys.path[:] = map(self._redirect, sys.path)
        for finder in sys.meta_path:
            module = str(getattr(finder, "__module__", ""))
            if module.startswith("__editable__"):
                # These tables of setuptools also lead to modules that the original has lost since.
                mapping, namespaces = (getattr(sys.modules[module], name, {}) for name in ("MAPPING", "NAMESPACES"))
                mapping.update({name: self._redirect(path) for name, path in mapping.items()})
                namespaces.update({name: list(map(self._redirect, paths)) for name, paths in namespaces.items()})
            elif "editable" in module and hasattr(finder, "find_spec"):
                self._redirect_finder(finder)

    def _redirect_finder(self, finder: Any) -> None:
        find = finder.find_spec

        def find_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
            from importlib.util import spec_from_file_location

            spec: ModuleSpec | None = find(name, path, target)
            if not spec or not spec.origin or (origin := self._redirect(spec.origin)) == spec.origin:
                return spec
            locations = spec.submodule_search_locations and list(map(self._redirect, spec.submodule_search_locations))
            return spec_from_file_location(name, origin, submodule_search_locations=locations)

        finder.find_spec = find_spec

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Keeps pip and Poetry from installing the snapshot. An audit hook slows a program down, so only pip gets one."""
        if name == "pip._internal.commands.install":
            sys.addaudithook(self._guard_pip)
        if name != "poetry.masonry.builders.editable" or not (spec := PathFinder.find_spec(name, path)):
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_guard(module: Any) -> None:
            execute(module)
            self._guard_poetry(module.EditableBuilder)

        loader.exec_module = execute_and_guard
        return spec

    def refusal(self, prefix: str) -> str | None:
        """Why the snapshot must not be installed into an environment. `None` if that is the job's own."""
        is_in_image = "FIREFLY_IN_CONTAINER" in os.environ and os.stat(prefix).st_dev == os.stat("/").st_dev
        is_older_than_job = os.lstat(os.path.join(prefix, "bin", "python3")).st_ctime * 1000 < self._since_ms
        if not is_older_than_job or is_in_image or _is_below(os.path.realpath(prefix), self._copy):
            return None
        return (
            f"cannot install the job's code snapshot into {os.path.realpath(prefix)}: other programs would then import "
            f"it; install the project from {self._original} before you submit, and the job imports from its snapshot"
        )

    def _guard_pip(self, event: str, details: tuple[Any, ...]) -> None:
        if event != "subprocess.Popen" or not _is_below(os.path.realpath(details[2] or "."), self._copy):
            return
        is_editable = any(str(word).endswith("build_editable") or word == "develop" for word in details[1])
        if is_editable and (refusal := self.refusal(sys.prefix)):
            raise sys.modules["pip._internal.exceptions"].InstallationError(refusal)

    def _guard_poetry(self, builder: Any) -> None:
        build = builder.build

        def checked_build(this: Any, *arguments: Any, **options: Any) -> Any:
            if _is_below(os.path.realpath(this._path), self._copy) and (refusal := self.refusal(this._env.path)):
                _fail(refusal)
            return build(this, *arguments, **options)

        builder.build = checked_build


def _watch_modules() -> None:
    """Shows modules to `code_check.c`. It sees neither the source of cached bytecode, nor what the dynamic loader opens."""

    def check(path: str, module: str = "") -> None:
        # Most imports end here, without a system call.
        if "/lib/python" not in path and os.path.isfile(path):
            # A new file can shadow a top-level module, so its name is an input too. The unused mode carries its checksum.
            name = 0 if "." in module else int.from_bytes(os.fsencode(module), "big") % _NAME_MODULUS
            os.close(os.open(path, _CHECK_FLAGS, name))

    def watch(loader_class: type, method: str) -> None:
        load = getattr(loader_class, method)

        def checked_load(loader: Any, *arguments: Any, **options: Any) -> Any:
            check(os.fspath(loader.path), str(loader.name))
            return load(loader, *arguments, **options)

        setattr(loader_class, method, checked_load)

    watch(SourceFileLoader, "get_code")
    watch(ExtensionFileLoader, "create_module")
    check(sys.argv[0])


def _fail(message: str) -> None:
    """Exits at once, because installers catch errors."""
    import json

    try:
        os.write(2, f"ff: {message}\n".encode(errors="replace"))
        with open(os.path.join(os.environ["FIREFLY_STATUS"], "error.json"), "w", encoding="utf-8") as file:
            json.dump({"message": message}, file)
    finally:
        os._exit(_EXIT_CANNOT_RUN)


# `check-uv.sh` runs this file with the Python of the environment into which uv is about to install the snapshot.
if __name__ == "__main__" and (_snapshot := _Snapshot.of_job()) and (_refusal := _snapshot.refusal(sys.prefix)):
    _fail(_refusal)
