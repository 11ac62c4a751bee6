"""The loader of the bundled Rust library (python/native), which `firefly` uses too."""

import sys
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType


@cache
def library() -> ModuleType:
    """An `import` statement would also import `firefly`, and with it torch."""
    # The library would crash such an interpreter, whose objects have another layout.
    if "t" in sys.abiflags:
        raise ImportError("cannot load libffcheckpoint.so in a free-threaded Python: use a standard build")
    package = find_spec("firefly")
    spec = package and PathFinder.find_spec("firefly.libffcheckpoint", package.submodule_search_locations)
    if spec is None or spec.loader is None:
        raise ImportError(
            "firefly was installed without libffcheckpoint.so; reinstall firefly-cluster, or run `make python`"
        )
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
