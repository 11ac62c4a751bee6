"""The entry of Firefly's probe. It waits for `import torch`, and runs the `sitecustomize` that it shadows.

Every Python that a job starts runs this file, so its syntax is valid from Python 2.7 on.
"""

import os
import sys

_DIRECTORY = os.path.dirname(os.path.abspath(__file__))
# The settings of the code's guards. The third is 0 if the job wants only those guards and no probe.
_CODE_CHECK = os.environ.get("FIREFLY_CODE_CHECK", "").split(",")


class _Loader:
    """A module's own loader, with a callback after the module has run."""

    def __init__(self, loader, callback):
        self._loader, self._callback = loader, callback

    def __getattr__(self, name):
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module):
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._callback(module)


class _ImportWatcher:
    """A finder that reports the import of some modules, and leaves the search to the other finders."""

    is_firefly_probe = True

    def __init__(self):
        # The others have hooks, and may be the module that imports torch. They are incomplete at that time.
        self.names = {"torch", "safetensors.torch", "tensorboardX.writer", "firefly.checkpoint.checkpoints"}
        self.names.update("transformers." + name for name in ("trainer", "trainer_callback", "modeling_utils"))
        self.on_import = self._activate
        # gevent and eventlet replace these functions later.
        self.threads = dict(vars(sys.modules["_thread"]), main=sys.modules["_thread"].get_ident())

    def find_spec(self, name, path=None, target=None):
        if name not in self.names:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if self in sys.meta_path else ():
            # Another import hook may search all finders again.
            self.names.discard(name)
            try:
                spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            finally:
                self.names.add(name)
            if spec is not None:
                if hasattr(spec.loader, "exec_module"):
                    spec.loader = _Loader(spec.loader, self._imported)
                return spec
        return None

    def _imported(self, module):
        self.on_import(module)

    def _activate(self, module):
        if module.__name__ != "torch" or not hasattr(module, "_C"):
            return
        self.on_import = id
        try:
            from importlib import util

            path = os.path.join(_DIRECTORY, "_firefly_probe", "__init__.py")
            spec = util.spec_from_file_location("_firefly_probe", path)
            package = sys.modules[spec.name] = util.module_from_spec(spec)
            package.original_threads = self.threads
            spec.loader.exec_module(package)
            package.activate(self)
        except Exception as error:  # noqa: BLE001 - the program must run without the probe
            sys.stderr.write("firefly: cannot load the probe: " + repr(error) + "; the job continues without it\n")


def _watch_imports():
    switches = [os.environ.get("FIREFLY_PROBE")] + _CODE_CHECK[2:3]
    is_wanted = os.environ.get("FIREFLY_TRACE") and "0" not in switches
    # A job that was submitted from another job may have two copies of the probe on its path.
    is_installed = any(hasattr(finder, "is_firefly_probe") for finder in sys.meta_path)
    if is_wanted and not is_installed and sys.hexversion >= 0x03080000:
        sys.meta_path.insert(0, _ImportWatcher())


def _guard_code():
    if len(_CODE_CHECK) == 4 and sys.hexversion >= 0x03080000 and "_firefly_code" not in sys.modules:
        __import__("_firefly_code").install()


def _restore_variable():
    """Reverts the change that preload.c has made."""
    first, separator, own = os.environ.get("PYTHONPATH", "").partition(":")
    if not first or first.rstrip("/") + "/preload.so" not in os.environ.get("LD_PRELOAD", ""):
        return
    if separator or first.endswith("/"):
        os.environ["PYTHONPATH"] = own
    else:
        del os.environ["PYTHONPATH"]


def _run_shadowed_module():
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != _DIRECTORY]
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if getattr(error, "name", str(error).split(" ")[-1]) != __name__:
            raise
    finally:
        # The import that runs this file expects to find a module under its name.
        sys.modules.setdefault(__name__, this)


_watch_imports()
if __name__ == "sitecustomize":
    _restore_variable()
    _guard_code()
    _run_shadowed_module()
