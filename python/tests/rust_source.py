"""The module structure of a Rust crate, read from its source without a compiler."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

# The name of the crate root in an import graph.
CRATE_ROOT = "lib"

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|/\*.*?\*/|\bb?r(\#*)".*?"\1|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.[^']*)'""", re.DOTALL
)
TEST_ATTRIBUTE = re.compile(r"#\[cfg\((?:test|any\(test, fuzzing\))\)\]")
# Anything else under an attribute is a field, a variant or an argument, which a comma ends.
ITEM = re.compile(
    r"(\s*#\[[^\n]*\])*\s*(pub(\([^)]*\))? )?(mod|use|fn|impl|struct|enum|trait|type|const|static|let|async|unsafe)\b"
)
DEFINITION = re.compile(r"\b(?:fn|struct|enum|trait|type|const|static) (\w+)")
USE = re.compile(r"\buse\s+([^;]+);")
RELATIVE_PATH = re.compile(r"\b(?:crate|self|super)::")

# For each module, the modules that it imports and the names that it takes from them.
Graph = dict[str, dict[str, set[str]]]


@dataclass(frozen=True)
class Module:
    path: tuple[str, ...]
    file: Path
    code: str


def crates(root: Path) -> list[str]:
    """The directories of the workspace's members that have source code."""
    members = (root / "Cargo.toml").read_text(encoding="utf-8").partition("members")[2].partition("]")[0]
    return [member for member in re.findall(r'"(.+?)"', members) if (root / member / "src").is_dir()]


def blank(text: str) -> str:
    """Keeps all offsets and line numbers."""
    return "\n".join(" " * len(line) for line in text.split("\n"))


def item_end(code: str, start: int) -> int:
    terminators = ";" if ITEM.match(code, start) else ";,"
    depth = 0
    for match in re.compile(r"[][(){};,]").finditer(code, start):
        token = match[0]
        depth += (token in "[({") - (token in "])}")
        if depth < 0:
            return match.start()
        if depth == 0 and token in terminators + "}":
            return match.end()
    return len(code)


def without_literals(source: str) -> str:
    """The source with comments and literals blanked."""
    return COMMENT_OR_LITERAL.sub(lambda found: blank(found[0]), source)


def blank_tests(text: str, code: str) -> str:
    """Blanks `text` wherever `code`, its version without literals, has an item that only tests compile."""
    for match in TEST_ATTRIBUTE.finditer(code):
        start, end = match.start(), item_end(code, match.end())
        text = text[:start] + blank(text[start:end]) + text[end:]
    return text


def without_tests(source: str) -> str:
    return blank_tests(source, without_literals(source)) if TEST_ATTRIBUTE.search(source) else source


@cache
def product_code(source: str) -> str:
    code = without_literals(source)
    return blank_tests(code, code)


def modules(crate: Path) -> list[Module]:
    """The crate's library modules, without those that only tests compile."""

    def walk(path: tuple[str, ...], file: Path, code: str) -> Iterator[Module]:
        while match := re.search(r"\bmod (\w+) \{", code):
            end = item_end(code, match.start())
            yield from walk((*path, match[1]), file, code[match.end() : end - 1])
            code = code[: match.start()] + code[end:]
        yield Module(path, file, code)
        for name in re.findall(r"\bmod (\w+);", code):
            stem = crate.joinpath("src", *path, name)
            child = stem / "mod.rs" if (stem / "mod.rs").exists() else stem.with_suffix(".rs")
            yield from walk((*path, name), child, product_code(child.read_text(encoding="utf-8")))

    root = crate / "src" / "lib.rs"
    return list(walk((), root, product_code(root.read_text(encoding="utf-8"))))


def product_files(crate: Path) -> set[Path]:
    """The files of the crate's library and of its main program."""
    return {module.file for module in modules(crate)} | set(crate.glob("src/main.rs"))


def expand(code: str, start: int = 0) -> Iterator[tuple[list[str], str]]:
    """The paths of the path or use tree at `start`, each with the name that it binds."""
    path: list[str] = []
    groups: list[list[str]] = []
    previous = "::"
    alias = None
    for match in re.compile(r"::|\w+|\S|$").finditer(code, start):
        token = match[0]
        if previous == "as":
            alias = token
        elif token == "{" and previous in ("::", "{", ","):
            groups.append(path.copy())
        elif re.fullmatch(r"\w+|\*", token) and previous in ("::", "{", ","):
            path += [] if token == "self" and path else [token]
        elif token not in ("::", "as"):
            if path and previous not in ("{", ",", "}"):
                yield path, alias or path[-1]
            if token == "}" and groups:
                groups.pop()
            if not groups:
                return
            path, alias = groups[-1].copy(), None
        previous = token


def absolute(module: tuple[str, ...], path: list[str]) -> list[str]:
    result = list(module)
    for segment in path:
        if segment == "crate":
            result = []
        elif segment == "super":
            result = result[:-1]
        elif segment != "self":
            result.append(segment)
    return result


def root_names(crate: list[Module]) -> dict[str, str]:
    """For each name in the crate root, the top-level module that defines it."""
    root = next(module for module in crate if not module.path)
    top_level = {module.path[0] for module in crate if module.path}
    owners = dict.fromkeys(DEFINITION.findall(root.code), CRATE_ROOT)
    for tree in USE.findall(root.code):
        for relative, name in expand(tree):
            path = absolute((), relative)
            if path[0] not in top_level:
                continue
            if name == "*":
                code = "".join(module.code for module in crate if list(module.path) == path[:-1])
                owners |= dict.fromkeys(DEFINITION.findall(code), path[0])
            else:
                owners[name] = path[0]
    return owners | {name: name for name in top_level}


def import_graph(crate: list[Module]) -> Graph:
    """The imports between top-level modules. A name that the crate root re-exports counts for its own module."""
    owners = root_names(crate)
    graph: Graph = defaultdict(lambda: defaultdict(set))
    for module in crate:
        # A re-export is no dependency of the crate root.
        code = module.code if module.path else re.sub(r"\bmod \w+;", "", USE.sub("", module.code))
        paths = [
            absolute(module.path, path)
            for match in RELATIVE_PATH.finditer(code)
            if not code.endswith("::", 0, match.start())
            for path, _ in expand(code, match.start())
        ]
        if not module.path or ["*"] in paths:
            paths += [[name] for name in re.findall(r"(?<![:.\w])([A-Z]\w*|\w+(?=::|\())", code)]
        importer = module.path[0] if module.path else CRATE_ROOT
        for path in paths:
            if path and owners.get(path[0], importer) != importer:
                graph[importer][owners[path[0]]].add(path[:2][-1])
    return graph


def file_graph(crate: list[Module]) -> Graph:
    """The imports between files. A re-exported name counts for the file that defines it."""
    by_path = {module.path: module for module in crate}
    bindings = {
        (*module.path, name): absolute(module.path, path)
        for module in crate
        for tree in USE.findall(module.code)
        for path, name in expand(tree)
        if path[0] in ("crate", "self", "super") or (*module.path, path[0]) in by_path
        if name != "*"
    }

    def owner(path: list[str]) -> Path:
        depth = max(length for length in range(len(path) + 1) if tuple(path[:length]) in by_path)
        target = bindings.get(tuple(path[: depth + 1])) if depth < len(path) else None
        return owner(target + path[depth + 1 :]) if target else by_path[tuple(path[:depth])].file

    graph: Graph = defaultdict(lambda: defaultdict(set))
    for module in crate:
        code = re.sub(r"\bpub(\([^)]*\))? use [^;]+;", "", module.code)
        children = [path[-1] for path in by_path if path and path[:-1] == module.path]
        for match in re.finditer(rf"(?<!::)\b({'|'.join(['crate', 'self', 'super', *children])})::", code):
            for path, name in expand(code, match.start()):
                if (file := owner(absolute(module.path, path))) != module.file:
                    graph[str(module.file)][str(file)].add(name)
    return graph


def reachable(graph: dict[str, set[str]], start: str) -> set[str]:
    """Contains `start` only if it is part of a cycle."""
    found: set[str] = set()
    pending = [start]
    while pending:
        new = graph.get(pending.pop(), set()) - found
        found |= new
        pending += new
    return found


def cycles(graph: Graph) -> list[list[str]]:
    """The strongly connected components of several modules, largest first."""
    edges = {module: set(imports) for module, imports in graph.items()}
    reach = {module: reachable(edges, module) for module in edges}
    components = {frozenset(other for other in reach[module] if module in reach.get(other, ())) for module in edges}
    return sorted((sorted(component) for component in components if component), key=lambda names: (-len(names), names))
