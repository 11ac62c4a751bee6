"""The check that packages have their third-party notices, and work on Rocky Linux 9 and Ubuntu 22.04.

    deploy/release/portability.py RUNTIME PACKAGE...

A package is a Debian package, an archive, an image or a wheel. RUNTIME has glibc 2.34 and the libraries of GCC 11;
`deploy/setup.sh old-runtime` fetches it. The image has its own libraries, so only its notices are checked.
"""

import json
import re
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

# The newest symbol versions of glibc 2.34 and GCC 11.
MAX_SYMBOL_VERSIONS = {"GLIBC": (2, 34), "GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13), "GCC": (7, 0, 0)}
SYSTEM_LIBRARIES = re.compile(r"ld-linux-.*|libc\.so\.6|libm\.so\.6|libgcc_s\.so\.1|libstdc\+\+\.so\.6")
# The wheel brings the first, and torch the others.
WHEEL_LIBRARIES = re.compile(r"libffreduce\.so|libtorch\w*\.so|libc10\.so")
# Lower bounds for the versions in Ubuntu 22.04 of the packages that ours may depend on.
UBUNTU_PACKAGES = {"adduser": "3.118", "libc6": "2.35", "libgcc-s1": "12"}


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def is_elf(file: Path) -> bool:
    if file.is_symlink() or not file.is_file():
        return False
    with file.open("rb") as stream:
        return stream.read(4) == b"\x7fELF"


def needed_libraries(file: Path) -> list[str]:
    return re.findall(r"^\s*NEEDED\s+(\S+)", output("objdump", "--private-headers", file), re.MULTILINE)


def is_available(symbol_version: str) -> bool:
    """Versions without a number, such as GLIBC_ABI_DT_RELR, name features that may be newer."""
    match = re.fullmatch(r"([A-Z]+)_([\d.]+)", symbol_version)
    return match is not None and tuple(map(int, match[2].split("."))) <= MAX_SYMBOL_VERSIONS.get(match[1], ())


def symbol_problems(file: Path) -> Iterator[str]:
    for library in needed_libraries(file):
        if not SYSTEM_LIBRARIES.fullmatch(library) and not WHEEL_LIBRARIES.fullmatch(library):
            yield f"needs {library}, which a machine may lack"
    references = output("objdump", "--private-headers", file).partition("Version References:")[2]
    for version in re.findall(r"^\s+0x\S+ 0x\S+ \d+ (\S+)", references, re.MULTILINE):
        if not is_available(version):
            symbols = re.findall(rf"\b{re.escape(version)}\)?\s+(\S+)", output("objdump", "--dynamic-syms", file))
            yield f"needs {version} ({', '.join(symbols) or 'no symbol'})"


def loader_problems(file: Path, runtime: Path) -> Iterator[str]:
    """Loads the file with the old dynamic loader, which binds every symbol at once. `ff` is also run."""
    [loader] = runtime.glob("*/sysroot/lib64/ld-linux-*.so.*")
    command = [str(loader), "--inhibit-cache", "--library-path", f"{loader.parent}:{runtime / 'lib'}", str(file)]
    environment = {"LD_BIND_NOW": "1"}
    if file.name == "ff":
        command.append("--version")
    else:
        environment |= {"LD_TRACE_LOADED_OBJECTS": "1", "LD_WARN": "1"}
    result = subprocess.run(command, env=environment, check=False, capture_output=True, text=True)
    # The interpreter provides these symbols to an extension module.
    errors = re.sub(r"(?m)^undefined symbol: _?Py\w+\s.*\n", "", result.stderr)
    if result.returncode != 0 or errors or "not found" in result.stdout:
        yield f"does not load with glibc 2.34: {errors.strip() or result.stdout.strip()}"


def dependency_problems(depends: str) -> Iterator[str]:
    """Checks the Depends field of a Debian package."""
    for dependency in depends.split(","):
        match = re.fullmatch(r"(\S+)(?: \((\S+) (\S+)\))?", dependency.strip())
        if match is None or match[1] not in UBUNTU_PACKAGES:
            yield f"depends on {dependency.strip()}: if Ubuntu 22.04 has it, add it to UBUNTU_PACKAGES"
        elif match[2]:
            compare = ["dpkg", "--compare-versions", UBUNTU_PACKAGES[match[1]], match[2], match[3]]
            if subprocess.run(compare, check=False).returncode != 0:
                yield f"depends on {dependency.strip()}, but Ubuntu 22.04 has {UBUNTU_PACKAGES[match[1]]}"


def unpack(package: Path, directory: Path) -> None:
    if package.suffix == ".deb":
        output("dpkg-deb", "--extract", package, directory)
    elif package.suffix == ".whl":
        with zipfile.ZipFile(package) as wheel:
            wheel.extractall(directory)
    else:
        output("tar", "-C", directory, "-xf", package)
    if package.suffix == ".tar":
        for layer in json.loads((directory / "manifest.json").read_bytes())[0]["Layers"]:
            output("tar", "-C", directory, "-xf", directory / layer)


def notice_problems(directory: Path) -> Iterator[str]:
    # notices.py writes this section last.
    last_section = b"==== Rust standard library ===="
    if not any(last_section in file.read_bytes() for file in directory.rglob("NOTICE-THIRD-PARTY.txt")):
        yield "has no third-party notices"


def package_problems(package: Path, runtime: Path) -> Iterator[str]:
    if package.suffix == ".deb":
        yield from dependency_problems(output("dpkg-deb", "--field", package, "Depends"))
    with tempfile.TemporaryDirectory() as directory:
        unpack(package, Path(directory))
        yield from notice_problems(Path(directory))
        if package.suffix == ".tar":
            return
        binaries = sorted(filter(is_elf, Path(directory).rglob("*")))
        if not binaries:
            yield "contains no binary"
        for file in binaries:
            problems = list(symbol_problems(file))
            # The Python extension loads only in a process that has imported torch.
            if all(map(SYSTEM_LIBRARIES.fullmatch, needed_libraries(file))):
                problems += loader_problems(file, runtime)
            yield from (f"{file.name} {problem}" for problem in problems)


def main() -> None:
    runtime, *packages = (Path(argument).resolve() for argument in sys.argv[1:])
    failed = not packages
    for package in packages:
        problems = list(package_problems(package, runtime))
        failed |= bool(problems)
        for line in problems or ["ok"]:
            print(f"{package.name}: {line}")
    if failed:
        sys.exit("cannot release the packages: they are missing or failed a check; run `make packages` on Debian 12")


if __name__ == "__main__":
    main()
