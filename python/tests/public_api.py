"""The public Python API, read from the source without importing it: its reference page and its signatures.

The API is what the main modules export, and whatever else the manual names by its import path.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import griffe

MAIN_MODULES = ["firefly", *(f"firefly.{name}" for name in ("scale", "data", "checkpoint", "client", "job", "ring"))]
PAGE = "python-api.md"
IMPORT = re.compile(r"from (firefly[\w.]*) import ([\w, ]+)")
DOTTED_PATH = re.compile(r"\bfirefly(?:\.\w+)+")
LINE_WIDTH = 100
INTRODUCTION = """# Python API reference

<!-- Generated from the docstrings. See CONTRIBUTING.md for the command. -->

Signatures and docstrings of the public API. [API reference](design.md#api-reference) links each module's guide.
"""

Definition = griffe.Object | griffe.Alias


def named_in_manual(root: Path) -> Iterator[str]:
    for page in [root / "README.md", *sorted((root / "docs").glob("*.md"))]:
        if page.name != PAGE:
            text = page.read_text(encoding="utf-8")
            yield from DOTTED_PATH.findall(text)
            for module, names in IMPORT.findall(text):
                yield from (f"{module}.{name.split()[0]}" for name in names.split(",") if name.strip())


def public_objects(root: Path) -> dict[str, Definition]:
    """Classes and functions by import path, in the order of the reference page."""
    package = griffe.load("firefly", search_paths=[root / "python"], allow_inspection=False)

    def find(path: str) -> Definition | None:
        """None for modules, constants and re-exports of torch."""
        try:
            item = package[path.removeprefix("firefly.")]
            target = item.final_target if item.is_alias else item
            return item if item.parent.is_module and (target.is_class or target.is_function) else None
        except (KeyError, griffe.AliasResolutionError):
            return None

    paths = [f"{module}.{name}" for module in MAIN_MODULES for name in package.modules_collection[module].exports or []]
    return {path: item for path in [*paths, *sorted(named_in_manual(root))] if (item := find(path)) is not None}


def methods(item: Definition) -> list[Definition]:
    """Public methods and properties, including those inherited from Firefly's own classes."""
    members = item.all_members.values() if item.is_class else []
    return [m for m in members if not m.name.startswith("_") and (m.is_function or "property" in m.labels)]


def parameters(item: Definition) -> list[griffe.Parameter]:
    return [p for p in item.parameters if p.name not in ("self", "cls")] if not item.is_attribute else []


def signature(item: Definition) -> str:
    if item.is_attribute:
        return f"{item.name}: {item.annotation}" if item.annotation else item.name
    words: list[str] = []
    for parameter in parameters(item):
        stars = {"variadic positional": "*", "variadic keyword": "**"}.get(parameter.kind.value, "")
        if parameter.kind.value == "keyword-only" and not any(word.startswith("*") for word in words):
            words.append("*")
        annotation = f": {parameter.annotation}" if parameter.annotation else ""
        default = f" = {parameter.default}" if parameter.default is not None and not stars else ""
        words.append(f"{stars}{parameter.name}{annotation}{default}")
    start = f"{'class' if item.is_class else 'def'} {item.name}("
    end = f") -> {item.returns}" if item.is_function and item.returns else ")"
    line = start + ", ".join(words) + end
    return line if len(line) <= LINE_WIDTH else start + "".join(f"\n    {word}," for word in words) + "\n" + end


def section(level: int, title: str, item: Definition) -> str:
    docstring = f"\n{item.docstring.value}\n" if item.docstring else ""
    return f"\n{'#' * level} `{title}`\n\n```python\n{signature(item)}\n```\n{docstring}"


def reference_page(root: Path) -> str:
    modules: dict[str, str] = {}
    described: set[str] = set()
    for path, item in public_objects(root).items():
        if item.canonical_path not in described:
            described.add(item.canonical_path)
            module, _, name = path.rpartition(".")
            text = section(3, name, item) + "".join(section(4, f"{name}.{m.name}", m) for m in methods(item))
            modules[module] = modules.get(module, "") + text
    return INTRODUCTION + "".join(f"\n## `{module}`\n{text}" for module, text in modules.items())


def signatures(root: Path) -> Iterator[str]:
    """One line for each class, function and method: its path, its positional parameters, `*`, and its keywords."""
    for path, item in public_objects(root).items():
        for name, member in [(path, item), *((f"{path}.{m.name}", m) for m in methods(item))]:
            named = [p for p in parameters(member) if not p.kind.value.startswith("variadic")]
            positional = [p.name for p in named if p.kind.value != "keyword-only"]
            keywords = [p.name for p in named if p.kind.value == "keyword-only"]
            yield " ".join([name, *positional, *(["*", *keywords] if keywords else [])])
