"""The guards that keep a job's Python on one version of its code. `agent/src/shim/code.rs` sets their variables.

They act inside each Python, because only it knows its environment and its imports: a script may activate any
environment. Every Python of such a job imports this file, so it imports little itself.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_PROJECT_FILES = (".git", "pyproject.toml", "setup.py")
# Installers and libraries write the modules in directories whose names contain these words.
_GENERATED = ("cache", "-packages", "transformers_modules", "torchinductor")
_EXIT_CANNOT_RUN = 126


def install(since_ms: int, until_ms: int) -> None:
    """The job began to use its code at `since_ms`, and this attempt started at `until_ms`."""
    copy, _, original = os.environ.get("FIREFLY_CODE_COPY", "").partition(":")
    if original:
        snapshot = _Snapshot(os.path.realpath(copy), os.path.realpath(original), since_ms)
        snapshot.redirect_imports()
        sys.meta_path.insert(0, snapshot)
    if since_ms < until_ms:
        _refuse_changes(since_ms, until_ms)


def _is_below(path: str, directory: str) -> bool:
    return (path + os.sep).startswith(directory + os.sep)


class _Snapshot:
    def __init__(self, copy: str, original: str, since_ms: int) -> None:
        self._copy, self._original, self._since_ms = copy, original, since_ms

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

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        """Finds nothing. An audit hook slows a program down, so only pip gets one."""
        if name == "pip._internal.commands.install" and self._is_environment_shared():
            sys.addaudithook(self._refuse_editable_install)

    def _is_environment_shared(self) -> bool:
        is_in_image = "FIREFLY_IN_CONTAINER" in os.environ and os.stat(sys.prefix).st_dev == os.stat("/").st_dev
        is_older_than_job = os.lstat(sys.executable).st_ctime * 1000 < self._since_ms
        return is_older_than_job and not is_in_image and not _is_below(os.path.realpath(sys.prefix), self._copy)

    def _refuse_editable_install(self, event: str, details: tuple[Any, ...]) -> None:
        if event != "subprocess.Popen" or not _is_below(os.path.realpath(details[2] or "."), self._copy):
            return
        if any(str(word).endswith("build_editable") or word == "develop" for word in details[1]):
            raise sys.modules["pip._internal.exceptions"].InstallationError(
                f"cannot install the job's code snapshot into {sys.prefix}: other programs would then import it; "
                f"run `pip install -e` in {self._original} before you submit, and the job imports from its snapshot"
            )


def _is_users_code(path: str, working_directory: str) -> bool:
    # Each attempt gets a new copy of the probe, which is below a working directory such as `/`.
    if any(_is_below(path, os.path.realpath(os.path.dirname(file))) for file in (os.__file__, __file__)):
        return False
    while path != os.sep:
        path = os.path.dirname(path)
        if path == working_directory or any(os.path.exists(os.path.join(path, name)) for name in _PROJECT_FILES):
            return True
        name = os.path.basename(path)
        if name.startswith(".") or any(word in name for word in _GENERATED):
            break
    return False


def _refuse_changes(since_ms: int, until_ms: int) -> None:
    """A file that has changed during this attempt is accepted, because the job may have generated it."""
    get_code = SourceFileLoader.get_code
    working_directory = os.path.realpath("/proc/self/cwd")

    def check(path: str) -> None:
        try:
            has_changed = since_ms < int(os.stat(path).st_ctime * 1000) <= until_ms
        except OSError:
            return
        if has_changed and _is_users_code(os.path.realpath(path), working_directory):
            _fail(
                f"cannot restart the job: {os.path.abspath(path)} has changed since its first attempt; run "
                f"`ff job requeue j{os.environ.get('FIREFLY_JOB_ID')}` to continue with the new code, or submit "
                "with --snapshot"
            )

    def checked_get_code(self: Any, fullname: str) -> Any:
        check(self.path)
        return get_code(self, fullname)

    SourceFileLoader.get_code = checked_get_code  # type: ignore[method-assign]
    if os.path.isfile(sys.argv[0]):
        check(sys.argv[0])


def _fail(message: str) -> None:
    """Exits at once, because programs catch the errors of optional imports."""
    import json

    try:
        os.write(2, f"ff: {message}\n".encode(errors="replace"))
        with open(os.path.join(os.environ["FIREFLY_STATUS"], "error.json"), "w", encoding="utf-8") as file:
            json.dump({"message": message}, file)
    finally:
        os._exit(_EXIT_CANNOT_RUN)
