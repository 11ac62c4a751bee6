"""The archive installs and removes itself, and the release refuses packages that lack notices or portability."""

import importlib.util
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SPEC = importlib.util.spec_from_file_location("portability", ROOT / "deploy/release/portability.py")
assert SPEC and SPEC.loader
portability = importlib.util.module_from_spec(SPEC)
SPEC.loader.exec_module(portability)
NOTICES = ROOT / "deploy/release/notices.py"

# A small stand-in for ff. `make systemd-test` installs the archive of the real one.
PROGRAM = r"""
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
int main(int count, char **words) {
    char command[4096];
    if (strcmp(words[1], "man")) return puts("ff " VERSION) < 0;
    snprintf(command, sizeof command, "install -D -m 644 /dev/null '%s/ff-" VERSION ".1'", words[2]);
    return system(command);
}
"""


def run(*command: str | Path, stdin: str = "", destination: Path | str = "") -> str:
    environment = os.environ | {"DESTDIR": str(destination)}
    return subprocess.run(command, input=stdin, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def compile_c(file: Path, source: str, *options: str | Path) -> Path:
    run("cc", "-o", file, "-x", "c", "-", "-x", "none", *options, stdin=source)
    return file


def unpacked_archive(directory: Path, version: str) -> Path:
    ff = compile_c(directory / "ff", PROGRAM, f'-DVERSION="{version}"')
    archive = run(ROOT / "deploy/archive/build.sh", ff, directory).strip()
    run("tar", "-C", directory, "-xf", archive)
    return Path(archive.removesuffix(".tar.gz"))


def staged_archive(directory: Path, version: str) -> Path:
    """The files of `make install`. It skips the notices, which take seconds to generate."""
    ff = compile_c(directory / "ff", PROGRAM, f'-DVERSION="{version}"')
    run(ROOT / "deploy/archive/stage.sh", ff, directory / version)
    return directory / version


def files(root: Path) -> set[str]:
    return {f"/{path.relative_to(root)}" for path in root.rglob("*") if path.is_symlink() or path.is_file()}


@pytest.mark.slow
def test_the_archive_installs_upgrades_and_removes_only_its_own_files(tmp_path: Path) -> None:
    machine = tmp_path / "machine"
    kept = {"/etc/firefly/secret", "/usr/local/bin/other", "/var/lib/firefly/meta/log"}
    for name in kept:
        run("install", "-D", "/dev/null", f"{machine}{name}")
    # As on current distributions. The installer must not replace the link.
    (machine / "usr/sbin").mkdir()
    (machine / "sbin").symlink_to("usr/sbin")
    before = files(machine)

    for archive in (staged_archive(tmp_path, "1.0.0"), unpacked_archive(tmp_path, "2.0.0")):
        run(archive / "install.sh", destination=machine)
    assert run(machine / "usr/local/bin/ff", "--version") == "ff 2.0.0\n"
    assert [page.name for page in (machine / "usr/local/share/man/man1").iterdir()] == ["ff-2.0.0.1"]
    assert os.readlink(machine / "usr/sbin/mount.fs3") == "/usr/local/bin/ff"
    assert os.access(machine / "usr/local/lib/systemd/system-generators/firefly-generator", os.X_OK)
    assert (machine / "etc/systemd/system/firefly@.service").is_file()
    assert list(portability.notice_problems(machine)) == []

    run(machine / "usr/local/lib/firefly/uninstall.sh", destination=machine)
    assert files(machine) == before


def test_an_archive_whose_program_does_not_start_changes_nothing(tmp_path: Path) -> None:
    archive = staged_archive(tmp_path, "1.0.0")
    (archive / "root/usr/local/bin/ff").write_text("exit 1")
    with pytest.raises(subprocess.CalledProcessError):
        run(archive / "install.sh", destination=tmp_path / "machine")
    assert not (tmp_path / "machine").exists()


@pytest.mark.parametrize(
    ("library", "version", "problems"),
    [
        ("libm.so.6", "GLIBC_2.34", []),
        ("libm.so.6", "GLIBC_2.4", []),
        ("libm.so.6", "GLIBC_2.35", ["needs GLIBC_2.35 (function)"]),
        ("libm.so.6", "GLIBC_ABI_DT_RELR", ["needs GLIBC_ABI_DT_RELR (function)"]),
        ("libstdc++.so.6", "GLIBCXX_3.4.30", ["needs GLIBCXX_3.4.30 (function)"]),
        ("libssl.so.3", "SSL_3", ["needs libssl.so.3, which a machine may lack", "needs SSL_3 (function)"]),
    ],
)
def test_symbol_versions(tmp_path: Path, library: str, version: str, problems: list[str]) -> None:
    (tmp_path / "versions").write_text(f"{version} {{ function; }};")
    options = f"-Wl,-soname={library},--version-script={tmp_path / 'versions'}"
    provider = compile_c(tmp_path / "provider.so", "void function(void) {}", "-shared", "-nostdlib", options)
    source = "void function(void); void call(void) { function(); }"
    user = compile_c(tmp_path / "user.so", source, "-shared", "-fPIC", "-nostdlib", provider)
    assert list(portability.symbol_problems(user)) == problems


@pytest.mark.parametrize(("symbol", "is_missing"), [("PyList_New", False), ("_Py_DecRef", False), ("new_call", True)])
def test_only_the_interpreter_may_provide_undefined_symbols(tmp_path: Path, symbol: str, is_missing: bool) -> None:
    [loader] = {word for word in Path("/proc/self/maps").read_text().split() if "/ld-linux-" in word}
    (tmp_path / "host/sysroot/lib64").mkdir(parents=True)
    (tmp_path / "host/sysroot/lib64" / Path(loader).name).symlink_to(loader)
    source = f"void {symbol}(void); void call(void) {{ {symbol}(); }}"
    module = compile_c(tmp_path / "module.so", source, "-shared", "-fPIC", "-nostdlib")
    assert [symbol in problem for problem in portability.loader_problems(module, tmp_path)] == [True] * is_missing


def test_dependencies_that_ubuntu_cannot_satisfy() -> None:
    assert list(portability.dependency_problems("adduser, libc6 (>= 2.34), libgcc-s1 (>= 4.2)\n")) == []
    problems = portability.dependency_problems("libc6 (>= 2.36), libfuse3-4")
    assert [problem.split()[2] for problem in problems] == ["libc6", "libfuse3-4:"]


@pytest.mark.slow
def test_notices_cover_the_linked_crates_and_their_bundled_code(tmp_path: Path) -> None:
    def titles(crate: str) -> set[tuple[str, str]]:
        run(sys.executable, NOTICES, tmp_path, crate)
        text = (tmp_path / "NOTICE-THIRD-PARTY.txt").read_text()
        return set(re.findall(r"^---- (\S+) .*: (.*) ----$", text, re.MULTILINE))

    program = titles("firefly-cli")
    assert {("zstd-sys", "zstd/LICENSE"), ("ring", "LICENSE-BoringSSL"), ("Rust", "COPYRIGHT-library")} <= program
    assert not {"proptest", "prost-build", "serde_derive", "windows-sys", "firefly-net"} & set(dict(program))
    library = dict(titles("firefly-reduce-ffi"))
    assert {"libc", "torch"} <= set(library) and "raft" not in library


def test_a_crate_without_a_licence_file_needs_a_standard_licence(tmp_path: Path) -> None:
    licence_texts = runpy.run_path(str(NOTICES))["licence_texts"]
    (tmp_path / "MIT.txt").write_text("(c) <year> <copyright holders>")
    crate = {"name": "example", "manifest_path": tmp_path / "Cargo.toml", "authors": ["Ann"]}
    assert list(licence_texts(crate | {"license": "Zlib OR MIT"}, tmp_path).values()) == ["(c) Ann"]
    for licence in (None, "MIT-0", "Zlib AND (ISC OR MIT OR 0BSD)"):
        with pytest.raises(SystemExit, match="no licence file"):
            licence_texts(crate | {"license": licence}, tmp_path)


@pytest.mark.parametrize("notices", [None, "", "==== Rust standard library ===="])
@pytest.mark.parametrize(("name", "kind"), [("a.tar.gz", "gztar"), ("a.whl", "zip"), ("image.tar", "tar")])
def test_a_package_without_notices_is_refused(tmp_path: Path, name: str, kind: str, notices: str | None) -> None:
    root = tmp_path / "root"
    root.mkdir()
    if notices is not None:
        (root / "NOTICE-THIRD-PARTY.txt").write_text(notices)
    package = Path(shutil.make_archive(str(root), kind, root)).rename(tmp_path / name)
    if kind == "tar":
        runpy.run_path(str(ROOT / "deploy/image/build.py"))["write"](package, package.read_bytes(), "1", 0)
    assert ("has no third-party notices" in portability.package_problems(package, tmp_path)) == (not notices)
