"""The third-party notices for the binaries of some crates: deploy/release/notices.py OUTPUT-DIR CRATE...

The texts come from the sources of the linked crates, including their bundled C code, and from the Rust toolchain.
For a wheel, run it with the Python whose torch the extension is compiled against.
"""

import html
import importlib.metadata
import json
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
# setuptools adds files named NOTICE* to a wheel.
FILE_NAME = "NOTICE-THIRD-PARTY.txt"
# `make dist` builds these together, so each gets the optional dependencies that the others enable.
DIST_CRATES = ("firefly-cli", "firefly-reduce-ffi", "firefly-checkpoint", "firefly-nccl")
LICENCE_PATH = re.compile(r"(^|/)\.?((un)?licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
TORCH_LICENCE_PATH = re.compile(r"\.dist-info/(licenses/)?(third_party/(pybind11|fmt)/)?(LICENSE|NOTICE)")
INTRODUCTION = """Third-party notices for Firefly

Firefly's binaries contain the following software, unmodified. The source code of each crate is
available from its repository, and from Cargo's registry under its name and version.
Where there is a choice between the GPL and another licence, Firefly uses the other licence.
"""


def output(*command: str) -> str:
    return subprocess.run(command, check=True, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8").stdout


def linked_crates(roots: list[str]) -> list[dict[str, Any]]:
    """Uses `cargo tree`, because the graph of `cargo metadata` includes features that only tests enable."""
    selection = [f"--package={name}" for name in DIST_CRATES]
    tree = output("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=depth", *selection)
    dependencies = defaultdict(set)
    ancestors = [("", "")]
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        ancestors[int(depth) + 1 :] = [(name, version)]
        dependencies[ancestors[-2]].add((name, version))
    versions = dict(dependencies[ancestors[0]])
    linked = {(name, versions[name]) for name in roots}
    while added := {dependency for crate in linked for dependency in dependencies[crate]} - linked:
        linked |= added
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"))
    packages = {(package["name"], package["version"]): package for package in metadata["packages"]}
    return [packages[crate] for crate in sorted(linked) if packages[crate]["source"]]


def licence_texts(crate: dict[str, Any], standard_texts: Path) -> dict[str, str]:
    source = Path(crate["manifest_path"]).parent
    texts = {
        name: file.read_text(encoding="utf-8", errors="replace")
        for file in sorted(source.rglob("*"))
        if LICENCE_PATH.search(name := str(file.relative_to(source))) and file.is_file() and file.suffix != ".rs"
    }
    if texts:
        return texts
    # Some crates are published without their licence file.
    expression = crate["license"] or ""
    for licence in ("Apache-2.0", "MIT"):
        if " AND " not in expression and licence in re.split(r" OR | ?/ ?", expression):
            text = (standard_texts / f"{licence}.txt").read_text(encoding="utf-8")
            authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
            return {f"{licence} (standard text)": text.replace("<year> <copyright holders>", authors)}
    sys.exit(f"cannot write the notice for {crate['name']}: it has no licence file; add '{expression}' to {__file__}")


def components(roots: list[str]) -> Iterator[tuple[str, str, dict[str, str]]]:
    """The name, the description and the licence texts of each component."""
    documents = Path(output("rustc", "--print=sysroot").strip()) / "share/doc/rust"
    page, standard_texts = documents / "COPYRIGHT-library.html", documents / "licenses"
    if not page.is_file():
        sys.exit(f"cannot write the notice for the Rust standard library: {page} is missing; install Rust with rustup")
    for crate in linked_crates(roots):
        fields = {"Licence": crate["license"], "Authors": ", ".join(crate["authors"]), "Source": crate["repository"]}
        description = "\n".join(f"{key}: {value}" for key, value in fields.items() if value)
        yield f"{crate['name']} {crate['version']}", description, licence_texts(crate, standard_texts)
    if "firefly-reduce-ffi" in roots:
        torch = importlib.metadata.distribution("torch")
        files = (file for file in torch.files or () if TORCH_LICENCE_PATH.search(str(file)))
        description = "The Python extension contains inline code from the headers of PyTorch, pybind11 and fmt."
        yield f"torch {torch.version}", description, {str(file): file.read_text() for file in files}
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page.read_text(encoding="utf-8"))))
    # For the library's own files, the page only names the licences.
    named = (file for file in sorted(standard_texts.iterdir()) if file.stem in text)
    texts = {page.stem: text} | {file.stem: file.read_text(encoding="utf-8") for file in named}
    yield "Rust standard library", output("rustc", "--version").strip(), texts


def main() -> None:
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    sections = [INTRODUCTION]
    first_uses: dict[str, str] = {}
    for component, description, texts in components(sys.argv[2:]):
        sections.append(f"==== {component} ====\n{description}\n")
        for name, text in texts.items():
            title = f"{component}: {name}"
            first = first_uses.setdefault(" ".join(text.split()), title)
            sections += [f"---- {title} ----", text if first == title else f"The same text as {first}.\n"]
    Path(sys.argv[1], FILE_NAME).write_text("\n".join(sections), encoding="utf-8")


if __name__ == "__main__":
    main()
