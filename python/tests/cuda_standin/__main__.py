"""The launcher of the CUDA stand-in: builds it if necessary, and runs a command with it preloaded."""

import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD = HERE.parent.parent / "build" / "cuda-standin"


def torch_directory() -> Path:
    """Found without importing torch, which takes seconds."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        sys.exit("cannot build the CUDA stand-in: torch is not installed; run `make torch`")
    return Path(spec.origin).parent


def cuda_includes(packages: Path) -> list[Path]:
    """The headers that come with torch's CUDA wheel. Only triton has CUDA's `crt` directory."""
    patterns = (
        "nvidia/*/include/cuda_runtime_api.h",
        "nvidia/nccl/include/nccl.h",
        "triton/backends/nvidia/include/crt",
    )
    found = [next(packages.glob(pattern), None) for pattern in patterns]
    if None in found:
        missing = patterns[found.index(None)]
        sys.exit(f"cannot build the CUDA stand-in: {packages} has no {missing}; install torch's CUDA wheel")
    return [path.parent for path in found if path]


def compile_library(name: str, sources: list[str], headers: list[str], flags: list[str]) -> Path:
    """Compiles a library unless its inputs are unchanged."""
    output, stamp = BUILD / name, BUILD / f"{name}.sha256"
    inputs = [(HERE / file).read_text() for file in sources + headers]
    digest = hashlib.sha256(repr((inputs, flags, importlib.metadata.version("torch"))).encode()).hexdigest()
    if not (output.exists() and stamp.exists() and stamp.read_text() == digest):
        BUILD.mkdir(parents=True, exist_ok=True)
        partial = BUILD / f"{name}.{os.getpid()}"
        compiler = [os.environ.get("CXX", "c++"), "-shared", "-fPIC", "-std=c++20", "-Wall", f"-Wl,-soname,{name}"]
        subprocess.run([*compiler, *(str(HERE / file) for file in sources), "-o", str(partial), *flags], check=True)
        partial.rename(output)
        stamp.write_text(digest)
    return output


def build() -> Path:
    """Returns the library to preload. It has the driver's name, so that dlopen finds it too."""
    torch = torch_directory()
    includes = [f"-isystem{path}" for path in cuda_includes(torch.parent)]
    sources = ["runtime.cpp", "driver.cpp", "nccl.cpp"]
    driver = compile_library("libcuda.so.1", sources, ["launch.h", "streams.h"], ["-O1", *includes])
    libraries = [f"-L{torch / 'lib'}", "-ltorch_cpu", "-lc10"]
    compile_library("libkernels.so", ["kernels.cpp"], ["launch.h"], [f"-isystem{torch / 'include'}", *libraries])
    return driver


def main() -> int:
    if len(sys.argv) < 2:
        sys.exit("usage: python python/tests/cuda_standin COMMAND...")
    # A library in front of NCCL must also be in front of the stand-in's.
    preload = f"{os.environ.get('LD_PRELOAD', '')} {build()}".strip()
    with tempfile.TemporaryDirectory(prefix="cuda-standin-") as messages:
        environment = {**os.environ, "LD_PRELOAD": preload, "FIREFLY_CUDA_STANDIN": messages}
        return subprocess.run(sys.argv[1:], env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
