"""Builds the native part: compiles csrc/module.cpp against the installed torch and bundles our Rust libraries.

Without a C++ compiler, the package is built without the ffreduce backend.

Environment:
    FIREFLY_LIB_DIR   directory that holds libffreduce.so, and libffcheckpoint.so for firefly.checkpoint,
                      fs3:// and packed samples, and libffnccl.so for the acceptance test; without it cargo builds them
    FIREFLY_PROFILE   cargo profile for that build: "release" (default), or "dev", which also leaves C++ unoptimised
    CARGO_TARGET_DIR  as usual for cargo
    CXX               the C++ compiler
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
CXX = os.environ.get("CXX", "c++")
PROFILE = os.environ.get("FIREFLY_PROFILE", "release")


def can_compile() -> bool:
    """Whether there is a C++20 compiler that finds the Python headers."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory) / "probe.cpp"
        source.write_text("#include <Python.h>\n#include <span>\n")
        command = [CXX, "-std=c++20", "-E", f"-isystem{sysconfig.get_path('include')}", source, "-o", f"{source}.out"]
        try:
            return subprocess.run(command, check=False, capture_output=True).returncode == 0
        except OSError:
            return False


WITH_BACKEND = can_compile()
# By the crates that make them. The first is required.
LIBRARIES = {
    "firefly-reduce-ffi": "libffreduce.so",
    "firefly-checkpoint": "libffcheckpoint.so",
    "firefly-nccl": "libffnccl.so",
}
if not WITH_BACKEND:
    del LIBRARIES["firefly-reduce-ffi"]
PACKAGES = [argument for crate in LIBRARIES for argument in ("-p", crate)]
# In the repository; a source archive has its own copy of the header.
HEADERS = ROOT / "reduce" / "ffi" / "include"
if not HEADERS.is_dir():
    HEADERS = HERE / "csrc"
OLDEST_TORCH = (2, 12)
NAMES = "firefly-names.pth"

# Asked of a fresh interpreter without PYTHONPATH, because pip's build isolation hides the torch of
# the environment that we are being installed into. Importing torch is slow and not needed.
ASK_TORCH = """
import importlib.util, json, os, sysconfig
spec = importlib.util.find_spec("torch")
if spec is None:
    raise SystemExit(3)
version = {}
exec(open(os.path.join(os.path.dirname(spec.origin), "version.py")).read(), version)
print(json.dumps({"root": os.path.dirname(spec.origin), "version": str(version["__version__"])}))
"""


def installed_torch() -> dict | None:
    asked = subprocess.run([sys.executable, "-I", "-c", ASK_TORCH], check=False, capture_output=True, text=True)
    if asked.returncode == 3:
        return None
    if asked.returncode != 0:
        sys.exit(f"firefly: could not look for torch:\n{asked.stderr}")
    return json.loads(asked.stdout)


def minor(torch: dict) -> tuple[int, int]:
    """What the package that is built with this torch works with: within a minor version torch keeps what it uses."""
    major, minor = map(int, torch["version"].split(".")[:2])
    return major, minor


def find_torch() -> dict:
    torch = installed_torch()
    if torch is None:
        sys.exit(
            "firefly: torch is not installed in this environment, and the backend is compiled against it.\n"
            "Install torch first (pip install torch), then run pip install again."
        )
    if minor(torch) < OLDEST_TORCH:
        oldest = ".".join(map(str, OLDEST_TORCH))
        sys.exit(f"firefly: torch {torch['version']} is too old, {oldest} or newer is needed: pip install --upgrade torch")
    return torch


def find_libraries() -> list[Path]:
    given = os.environ.get("FIREFLY_LIB_DIR")
    if given:
        found = [path for library in LIBRARIES.values() if (path := Path(given) / library).is_file()]
        required = next(iter(LIBRARIES.values()))
        if not any(path.name == required for path in found):
            sys.exit(
                f"firefly: FIREFLY_LIB_DIR={given} has no {required}; build it with: cargo build {' '.join(PACKAGES)}"
            )
        return found
    names = " and ".join(LIBRARIES.values())
    if not (ROOT / "Cargo.toml").is_file():
        sys.exit(f"firefly: a source archive does not include {names}; set FIREFLY_LIB_DIR to their directory")
    command = ["cargo", "build", "--locked", "--profile", PROFILE, *PACKAGES, "--message-format=json-render-diagnostics"]
    if shutil.which("cargo") is None:
        sys.exit(f"firefly: cannot build {names}: cargo is not installed; install it, or set FIREFLY_LIB_DIR")
    built = subprocess.run(command, check=False, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if built.returncode != 0:
        sys.exit(f"firefly: `{' '.join(command)}` failed")
    files = [Path(name) for line in built.stdout.splitlines() for name in json.loads(line).get("filenames", [])]
    found = [file for file in files if file.name in LIBRARIES.values()]
    if len(found) != len(LIBRARIES):
        sys.exit(f"firefly: cargo did not build {names}")
    return found


class BuildShim(build_ext):
    """Compiles when something changed; copies the libraries always."""

    def build_extension(self, ext: Extension) -> None:
        torch = find_torch() if WITH_BACKEND else None
        output = Path(self.get_ext_fullpath(ext.name))
        output.parent.mkdir(parents=True, exist_ok=True)
        for library in find_libraries():
            bundled = output.with_name(library.name)
            # A new file, not new bytes in the old one: running programs may have it mapped.
            bundled.unlink(missing_ok=True)
            shutil.copy2(library, bundled)
        if torch is None:
            print(f"firefly: building without the ffreduce backend: {CXX} or the Python headers are missing")
            # An earlier build may have left them.
            for name in (output.name, "_build.py", "libffreduce.so"):
                output.with_name(name).unlink(missing_ok=True)
            return

        root = Path(torch["root"])
        command = [
            CXX,
            *["-shared", "-fPIC", "-std=c++20", "-g0", "-Wall", "-Wno-sign-compare"],
            "-O0" if PROFILE == "dev" else "-O2",
            # The Python headers and torch's are not ours to warn about.
            *[f"-isystem{root / 'include'}", f"-isystem{root / 'include/torch/csrc/api/include'}"],
            *[f"-isystem{sysconfig.get_path('include')}", f"-I{HEADERS}"],
            *["-DTORCH_EXTENSION_NAME=_C", "-fvisibility=hidden", str(HERE / "csrc" / "module.cpp")],
            *["-o", str(output)],
            *[f"-L{root / 'lib'}", f"-L{output.parent}", "-lffreduce"],
            *["-ltorch_python", "-ltorch_cpu", "-ltorch", "-lc10"],
            "-Wl,-rpath,$ORIGIN",
        ]
        inputs = [*sorted((HERE / "csrc").iterdir()), HEADERS / "ffreduce.h"]
        stamp = Path(self.build_temp) / "shim.json"
        state = {"command": command, "torch": torch, "inputs": {str(p): p.read_text() for p in inputs}}
        if output.exists() and stamp.exists() and json.loads(stamp.read_text()) == state:
            print("firefly: the shim is up to date")
        else:
            subprocess.run(command, check=True)
            stamp.parent.mkdir(parents=True, exist_ok=True)
            stamp.write_text(json.dumps(state))
        info = f'"""Written by setup.py."""\n\nTORCH_VERSION = {torch["version"]!r}\n'
        output.with_name("_build.py").write_text(info)


class Modules(build_py):
    """Adds the file by which Python finds `firefly/names`."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            self.copy_file(str(HERE / NAMES), str(Path(self.build_lib) / NAMES))

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        return [*super().get_outputs(include_bytecode), str(Path(self.build_lib) / NAMES)]


class SourceArchive(sdist):
    """Takes along what lies outside this folder."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        shutil.copy2(HEADERS / "ffreduce.h", Path(base_dir) / "csrc" / "ffreduce.h")
        shutil.copy2(HERE / NAMES, Path(base_dir) / NAMES)


def tied_to_torch() -> dict:
    """A wheel is for the torch that it was built with, and says so in its name. A source archive is for any."""
    any_torch = {"install_requires": ["torch>={}.{}".format(*OLDEST_TORCH), "numpy"]}
    if "sdist" in sys.argv:
        return any_torch
    if not WITH_BACKEND:
        return any_torch | {"options": {"egg_info": {"tag_build": "+nobackend"}}}
    torch = installed_torch()
    if torch is None:
        return any_torch
    label = "{}.{}".format(*minor(torch))
    return {
        "install_requires": [f"torch=={label}.*", "numpy"],
        "options": {"egg_info": {"tag_build": f"+torch{label}"}},
    }


setup(
    **tied_to_torch(),
    ext_modules=[Extension("firefly._C", ["csrc/module.cpp"], optional=not WITH_BACKEND)],
    cmdclass={"build_ext": BuildShim, "build_py": Modules, "sdist": SourceArchive},
)
