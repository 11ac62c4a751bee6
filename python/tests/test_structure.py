"""The structure of the source: dependencies between crates, import cycles, and paths that the manual names.

To print a crate's import cycles with their edges: python python/tests/test_structure.py fs3/client
"""

import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import rust_source
from rust_source import crates

ROOT = Path(__file__).resolve().parents[2]

# Limits only go down: lower one when the code improves, and never raise one.
MAX_FILES_WITH_IMPL_META = 6

# The number of top-level modules in a crate's largest import cycle. Other crates have no cycle.
MAX_CYCLE_MODULES = {
    "control/context": 2,
    "control": 2,
    "control/etcd": 2,
    "fs3/chunks": 3,
    "fs3/client": 4,
    "fs3/csi": 4,
    "fs3/fuse": 9,
    "fs3/meta": 5,
    "fs3/mgmtd": 15,
    "fs3/storage": 15,
    "net": 3,
    "net/tls": 2,
    "reduce": 17,
    "scheduler/client": 2,
    "scheduler/server": 9,
    "scheduler/sim": 2,
    "sim": 9,
    "store": 5,
    "types": 2,
}

# The same for files, which moving them into one module cannot improve.
MAX_CYCLE_FILES = {
    "agent": 5,
    "cli": 30,
    "cluster/doctor": 5,
    "control": 2,
    "control/context": 2,
    "control/etcd": 2,
    "demo": 3,
    "fs3/backup": 2,
    "fs3/chunks": 3,
    "fs3/client": 7,
    "fs3/core": 5,
    "fs3/csi": 6,
    "fs3/fuse": 10,
    "fs3/meta": 13,
    "fs3/mgmtd": 15,
    "fs3/storage": 15,
    "fs3/vfs": 3,
    "net": 5,
    "net/tls": 2,
    "reduce": 24,
    "scheduler/client": 2,
    "scheduler/compat": 3,
    "scheduler/server": 16,
    "scheduler/sim": 2,
    "sim": 11,
    "store": 7,
    "types": 2,
}

PURE_CRATES = ("fs3/core", "scheduler/core")
IMPURE_LIBRARIES = {"tokio", "rand", "libc", "rustix", "socket2"}

# The agent's main loop, and the calls that it must leave to a worker because a job controls how long they take.
AGENT_MAIN_LOOP = ("agent.rs", "stream.rs", "heartbeat.rs", "logs.rs", "rank.rs", "rank/*.rs")
WORKER_CALLS = (
    r"descendants|used_below|io_counters|kill_matching|signals::send|of_process|lanes|remove_tree\w*|thread::sleep"
)

# Paths that the manual names, and that only exist after a build or a test run.
GENERATED_PATHS = ("target", ".cache", ".venv", ".git", "tests/fuzz/corpus")


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8")


def section(manifest: Path, name: str) -> str:
    """Python 3.10 has no TOML parser."""
    pattern = rf"^\[(?:target\..*\.)?{re.escape(name)}\]\n((?:(?!\[).*\n)*)"
    return "".join(re.findall(pattern, read(manifest), re.MULTILINE))


def packages(crate: Path) -> set[str]:
    """The dependencies of a crate, without those of its tests."""
    text = "".join(section(crate / "Cargo.toml", name) for name in ("dependencies", "build-dependencies"))
    return set(re.findall(r"^[\w-]+", text, re.MULTILINE))


def actual_dependencies(root: Path) -> dict[str, set[str]]:
    directories = {
        re.findall(r'^name = "(.+)"', section(root / crate / "Cargo.toml", "package"), re.MULTILINE)[0]: crate
        for crate in crates(root)
    }
    return {crate: {directories[name] for name in packages(root / crate) & set(directories)} for crate in crates(root)}


def listed_dependencies(design: str) -> dict[str, set[str]]:
    table = design.partition("| Crate | May depend on |")[2].partition("\n\n")[0]
    rows = [[re.findall(r"`(.+?)`", cell) for cell in row.split("|")[1:3]] for row in table.splitlines()[2:]]
    return {crate: set(allowed) for names, allowed in rows for crate in names}


def dependency_errors(listed: dict[str, set[str]], actual: dict[str, set[str]]) -> Iterator[str]:
    yield from (f"{crate} is in the table, but is no crate" for crate in sorted(listed.keys() - actual.keys()))
    for crate, used in actual.items():
        if crate not in listed:
            yield f"{crate} has no row in the table"
            continue
        allowed = rust_source.reachable(listed, crate)
        if crate in allowed:
            yield f"the table lets {crate} depend on itself"
        yield from (f"{crate} must not depend on {other}" for other in sorted(used - allowed))
        yield from (f"{crate} does not use {other}: remove it from the row" for other in sorted(listed[crate] - used))


def limit_errors(subject: str, actual: int, limit: int) -> list[str]:
    if actual > limit:
        return [f"{subject}: {actual} exceeds the limit of {limit}; change the code, not the limit"]
    if actual < limit:
        return [f"{subject}: lower the limit from {limit} to {actual}"]
    return []


def largest_cycle(crate: Path) -> int:
    return max(map(len, rust_source.cycles(rust_source.import_graph(rust_source.modules(crate)))), default=0)


def largest_file_cycle(crate: Path) -> int:
    return max(map(len, rust_source.cycles(rust_source.file_graph(rust_source.modules(crate)))), default=0)


def directory_cycles(dependencies: dict[str, set[str]]) -> list[list[str]]:
    graph: rust_source.Graph = {}
    for crate, used in dependencies.items():
        top = crate.partition("/")[0]
        for other in {name.partition("/")[0] for name in used} - {top}:
            graph.setdefault(top, {})[other] = {crate}
    return rust_source.cycles(graph)


def files_with_impl(crate: Path, name: str) -> set[Path]:
    block = re.compile(rf"\bimpl(<[^{{]*>)? (\w+::)*{name}\b(?! for)")
    return {module.file for module in rust_source.modules(crate) if block.search(module.code)}


def unit_test_errors(crate: Path) -> Iterator[str]:
    """A library or program without unit tests needs no test binary. One with tests must not disable it."""
    manifest = crate / "Cargo.toml"
    programs = {*crate.glob("src/main.rs"), *crate.glob("src/bin/*.rs")}
    targets = {"lib": set(crate.glob("src/**/*.rs")) - programs, "[bin]": programs}
    for target, files in targets.items():
        has_tests = any(re.search(r"#\[(tokio::)?test\b", read(file)) for file in files)
        if files and has_tests == ("test = false" in section(manifest, target)):
            yield f"{manifest}: {'remove' if has_tests else 'add'} `test = false` and `bench = false` in [{target}]"


def missing_paths(root: Path, pages: Iterable[Path]) -> Iterator[str]:
    """Checks code spans that start with a source directory, and names of Rust files."""
    directories = {path.name for path in root.iterdir() if path.is_dir()} - set(GENERATED_PATHS)
    rust_files = [f"/{file.relative_to(root)}" for name in directories for file in (root / name).rglob("*.rs")]
    for page in pages:
        for path in re.findall(r"`([\w.][\w./*-]*)`", read(page)):
            if "/" in path and path.partition("/")[0] in directories:
                found = path in GENERATED_PATHS or any(root.glob(path.rstrip("/")))
            else:
                found = not path.endswith(".rs") or any(file.endswith(f"/{path}") for file in rust_files)
            if not found:
                yield f"{page.relative_to(root)}: {path}"


def test_crates_have_only_allowed_dependencies() -> None:
    actual = actual_dependencies(ROOT)
    assert "fs3/chunks" in actual["fs3/client"]
    assert list(dependency_errors(listed_dependencies(read(ROOT / "docs/design.md")), actual)) == []


def test_pure_crates_use_no_io_library() -> None:
    assert packages(ROOT / "net") & IMPURE_LIBRARIES
    assert [(crate, name) for crate in PURE_CRATES for name in packages(ROOT / crate) & IMPURE_LIBRARIES] == []


def test_import_cycles_match_their_limits() -> None:
    assert set(MAX_CYCLE_MODULES | MAX_CYCLE_FILES) <= set(crates(ROOT))
    errors: list[str] = []
    for crate in crates(ROOT):
        errors += limit_errors(f"import cycle of {crate}", largest_cycle(ROOT / crate), MAX_CYCLE_MODULES.get(crate, 0))
        files = largest_file_cycle(ROOT / crate)
        errors += limit_errors(f"cycle of files in {crate}", files, MAX_CYCLE_FILES.get(crate, 0))
    assert errors == []


def test_the_schedulers_core_has_state_then_decisions_then_event_handling() -> None:
    crate = ROOT / "scheduler/core"
    graph = {module: set(imports) for module, imports in rust_source.import_graph(rust_source.modules(crate)).items()}
    decisions = {file.stem for file in files_with_impl(crate, "Core")} - {"state"}
    assert {"machine", "pass"} <= decisions
    assert rust_source.reachable(graph, "state") & decisions == set()
    assert [module for module, imports in graph.items() if "machine" in imports] == []


def test_top_level_directories_form_no_cycle() -> None:
    actual = actual_dependencies(ROOT)
    assert directory_cycles(actual) == []
    assert directory_cycles(actual | {"types/new": {"proto"}}) == [["proto", "types"]]


def test_files_with_impl_meta_match_their_limit() -> None:
    files = files_with_impl(ROOT / "fs3/meta", "Meta")
    assert limit_errors("files with `impl Meta`", len(files), MAX_FILES_WITH_IMPL_META) == []


def test_exactly_the_targets_with_unit_tests_have_a_test_binary() -> None:
    assert [error for crate in crates(ROOT) for error in unit_test_errors(ROOT / crate)] == []


def calls(crate: str, names: str, files: Iterable[str] = ("**/*.rs",)) -> list[str]:
    selected = {file for pattern in files for file in (ROOT / crate / "src").glob(pattern)}
    modules = [module for module in rust_source.modules(ROOT / crate) if module.file in selected]
    return [f"{module.file.name}: {name}" for module in modules for name in re.findall(rf"\b({names})\b", module.code)]


def test_the_agents_main_loop_leaves_jobs_files_and_processes_to_workers() -> None:
    assert calls("agent", WORKER_CALLS, ["processes.rs"])
    assert calls("agent", WORKER_CALLS, AGENT_MAIN_LOOP) == []


def test_users_trees_are_never_deleted_recursively() -> None:
    for crate in ("agent", "scheduler/job", "scheduler/files"):
        assert calls(crate, "remove_dir_all") == [], "use scheduler_job::remove_tree"


def test_paths_in_the_manual_exist() -> None:
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").glob("*.md"))]
    pages += sorted(ROOT.glob("*/README.md"))
    assert list(missing_paths(ROOT, pages)) == []


def write_tree(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")
    return root


def cycle_with(root: Path, code: str) -> int:
    """The largest cycle of a crate in which module `a` imports `b`, and `b` consists of `code`."""
    files = {
        "src/lib.rs": "mod a;\nmod b;\npub use a::{inner::*, A as Alias};\nfn helper() { a::run() }\n",
        "src/a/mod.rs": "pub mod inner;\npub struct A;\n",
        "src/a/inner.rs": "use super::super::b::B;\npub struct Inner;\n",
        "src/b.rs": code,
        "src/b/tests.rs": "use crate::a::A;\n",
    }
    return largest_cycle(write_tree(root, files))


def test_every_form_of_import_closes_a_cycle(tmp_path: Path) -> None:
    for code in (
        "use crate::a::A;",
        "use crate::{\n    b::{self, B},\n    a::{inner, A},\n};",
        "use super::a;",
        "use crate::Alias;",
        "use crate::Inner;",
        "use super::*;\nfn f(_: Alias) {}",
        "fn f<'a>(_: &'a str) { g('\"', crate::a::A, '\"') }",
        "mod nested { fn f() -> super::super::a::A {} }",
        "#[cfg(test)]\nuse x::{y, z};\nuse crate::a;",
        "struct B {\n#[cfg(test)]\nx: u8,\ny: crate::a::A }",
    ):
        assert cycle_with(tmp_path, code) == 2, code
    assert cycle_with(tmp_path, "fn f() { crate::helper() }") == 3


def test_comments_strings_and_tests_close_no_cycle(tmp_path: Path) -> None:
    for code in (
        "/// See [`crate::a::A`].",
        'const S: &str = r#"" crate::a::A"#;',
        "#[cfg(test)]\nmod tests;",
        "#[cfg(test)]\nmod tests { fn f() {} use crate::a::A; }",
        "#[cfg(test)]\nfn f<T, U>(_: crate::a::A) {}",
        "mod nested { use super::a; }",
    ):
        assert cycle_with(tmp_path, code) == 0, code


def test_a_cycle_of_files_is_found_within_one_module(tmp_path: Path) -> None:
    files = {"src/lib.rs": "mod a;", "src/a.rs": "mod b;\nmod c;\npub use b::B;", "src/a/b.rs": "use super::c::C;"}
    for code, size in (("use super::B;", 2), ("fn f(_: crate::a::b::B) {}", 2), ("use super::Other;", 0)):
        crate = write_tree(tmp_path, files | {"src/a/c.rs": code})
        assert (largest_cycle(crate), largest_file_cycle(crate)) == (0, size), code


def test_a_limit_must_equal_the_actual_value() -> None:
    assert [len(limit_errors("cycle", actual, 5)) for actual in (4, 5, 6)] == [1, 0, 1]


def test_only_inherent_impl_blocks_are_counted(tmp_path: Path) -> None:
    files = {
        "src/lib.rs": "mod a;\nmod b;\nimpl Meta {}\nimpl Meta {}\n",
        "src/a.rs": "impl crate::Meta {}\n",
        "src/b.rs": "impl MetaError {}\nimpl Drop for Meta {}\n#[cfg(test)]\nimpl Meta {}\n",
    }
    assert {file.name for file in files_with_impl(write_tree(tmp_path, files), "Meta")} == {"lib.rs", "a.rs"}


def test_wrong_dependencies_are_reported() -> None:
    rows = "| `low`, `gone` | | Not `top` |\n| `mid` | `low` | |\n| `top` | `mid` | |\n| `loop` | `loop` | |\n"
    listed = listed_dependencies(f"| Crate | May depend on | Note |\n| --- | --- | --- |\n{rows}")
    actual = {"low": {"top"}, "mid": set(), "top": {"mid", "low"}, "loop": {"loop"}, "new": set()}
    assert list(dependency_errors(listed, actual)) == [
        "gone is in the table, but is no crate",
        "low must not depend on top",
        "mid does not use low: remove it from the row",
        "the table lets loop depend on itself",
        "new has no row in the table",
    ]


def test_disabled_tests_and_empty_test_binaries_are_reported(tmp_path: Path) -> None:
    write_tree(tmp_path, {"Cargo.toml": "[lib]\ntest = false\n", "src/a/b.rs": "#[test]", "src/main.rs": ""})
    assert [error.split()[1] for error in unit_test_errors(tmp_path)] == ["remove", "add"]


def test_missing_paths_are_reported(tmp_path: Path) -> None:
    page = "`net/src/` `net/src/rpc.rs` `rpc.rs` `net/*/rpc.rs` `/etc/fstab` `a/b` `net/src/gone.rs` `pc.rs`"
    write_tree(tmp_path, {"net/src/rpc.rs": "", "page.md": page})
    assert list(missing_paths(tmp_path, [tmp_path / "page.md"])) == ["page.md: net/src/gone.rs", "page.md: pc.rs"]


def print_cycles(crate: str, graph: rust_source.Graph) -> None:
    cycles = rust_source.cycles(graph)
    if not cycles:
        print(f"{crate}: no import cycle")
    for cycle in cycles:
        print(f"{crate}: cycle of {len(cycle)} modules: {', '.join(cycle)}")
        for module in cycle:
            for imported in sorted(set(graph[module]) & set(cycle)):
                print(f"  {module} -> {imported}: {', '.join(sorted(graph[module][imported]))}")


if __name__ == "__main__":
    for argument in sys.argv[1:] or crates(ROOT):
        found = rust_source.modules(ROOT / argument)
        print_cycles(argument, rust_source.import_graph(found))
        print_cycles(f"{argument}, by file", rust_source.file_graph(found))
