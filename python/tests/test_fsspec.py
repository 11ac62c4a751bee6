"""`fs3://` on a real cluster: fsspec's own test suite, the libraries that use it, forks and failures."""

import errno
import gc
import gzip
import importlib
import io
import json
import multiprocessing
import os
import pickle
import shutil
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import fsspec
import fsspec_differential
import numpy
import pytest
from fsspec.tests import abstract

FF = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target")) / "debug" / "ff"
DATA = os.urandom(3 << 20)


def start_cluster(directory):
    if not FF.exists():
        assert not os.environ.get("FIREFLY_REQUIRE_ALL"), f"{FF} is missing"
        pytest.skip("ff is missing; run `make build`")
    ff(directory, "up", "--port-base=0", "--storage-servers=2", "--agents=1")


def ff(state, *arguments):
    done = subprocess.run([FF, "--state", state, *arguments], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def python(code, *arguments):
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)


def names(fs, directory):
    """Unlike `ls`, this includes incomplete files."""
    return sorted(os.fsdecode(name) for name, _ in fs._call("list", directory))


@pytest.fixture(scope="module", autouse=True)
def state(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    start_cluster(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FIREFLY_STATE", str(directory))
        yield directory
    ff(directory, "down")


@pytest.fixture
def fs():
    return fsspec.filesystem("fs3")


@pytest.fixture
def root(fs):
    path = f"/{uuid.uuid4().hex}"
    fs.mkdir(path)
    return path


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return fsspec.filesystem("fs3")

    @pytest.fixture
    def fs_path(self, root):
        return root


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


def test_reads_at_any_position(fs, root):
    path = f"{root}/file"
    fs.pipe(path, DATA)
    for start, end in [(None, None), (5, 70_000), (-9, None), (7, -7), (9, 3), (len(DATA) + 1, None)]:
        assert fs.cat_file(path, start, end) == DATA[start:end]
    with fs.open(f"fs3:/{path}") as file:
        assert file.read(3) + file.read() == DATA
        assert file.seek(-4, os.SEEK_END) == len(DATA) - 4 and file.read(9) == DATA[-4:]
    fs.cp(path, f"{root}/copy")
    with ThreadPoolExecutor(8) as pool:
        assert all(data == DATA for data in pool.map(fs.cat_file, [f"{root}/copy"] * 8))


def test_errors_have_their_types_and_name_the_path(fs, root):
    fs.pipe(f"{root}/file", b"x")
    for error, operation, path in [
        (FileNotFoundError, fs.cat_file, f"{root}/missing"),
        (FileNotFoundError, fs.rm, f"{root}/missing"),
        (FileNotFoundError, fsspec.filesystem("fs3", auto_mkdir=False).touch, f"{root}/missing/file"),
        (IsADirectoryError, fs.cat_file, root),
        (IsADirectoryError, fs.touch, root),
        (IsADirectoryError, fs.rm, root),
        (NotADirectoryError, fs.ls, f"{root}/file/below"),
        (FileExistsError, fs.mkdir, root),
        (OSError, fs.rmdir, root),
        (OSError, fs.touch, f"{root}/{'n' * 256}"),
    ]:
        with pytest.raises(error, match=path):
            operation(path)
    assert names(fs, root) == ["file"]


def test_names_need_not_be_utf8(fs, root):
    paths = sorted(f"{root}/{name}" for name in [os.fsdecode(b"\xff\xfe"), "größe", "a b", "n" * 255])
    for name in paths:
        fs.pipe(name, os.fsencode(name))
    assert fs.cat(f"{root}/*") == {name: os.fsencode(name) for name in paths}


def test_a_move_is_a_rename(fs, root):
    fs.mkdir(f"{root}/a/b")
    fs.pipe(f"{root}/a/b/file", b"x")
    inode = fs.info(f"{root}/a/b/file")["ino"]
    fs.mv(f"{root}/a", f"{root}/c", recursive=True)
    fs.mv(f"{root}/c/b/*", f"{root}/c/b/")
    fs.mkdir(f"{root}/c/empty")
    fs.mv(f"{root}/c/*", f"{root}/d/", recursive=True)
    assert fs.ls(f"{root}/c") == [] and fs.isdir(f"{root}/d/empty")
    assert {name: info["ino"] for name, info in fs.find(root, detail=True).items()} == {f"{root}/d/b/file": inode}


def test_copies_of_private_files_stay_private(fs, root, tmp_path):
    modes = {"closed": 0o700, "closed/file": 0o644, "open": 0o755, "open/secret": 0o600}
    for name, mode in modes.items():
        path = tmp_path / "tree" / name
        path.write_text(name) if "/" in name else path.mkdir(parents=True)
        path.chmod(mode)
    umask = os.umask(0o022)
    try:
        fs.put(str(tmp_path / "tree"), f"{root}/put", recursive=True)
        fs.cp(f"{root}/put", f"{root}/copied", recursive=True)
        fs.mv(f"{root}/copied/*", f"{root}/moved/", recursive=True)
        fs.get(f"{root}/moved", str(tmp_path / "got"), recursive=True)
    finally:
        os.umask(umask)
    assert {name: (tmp_path / "got" / name).stat().st_mode & 0o777 for name in modes} == modes
    assert (tmp_path / "got/open/secret").read_text() == "open/secret"


def test_append_and_replacement_keep_the_mode(fs, root):
    path = f"{root}/log"
    for line in ("a", "b"):
        with fs.open(path, "a") as file:
            file.write(line)
    assert fs.cat(path) == b"ab"
    fs.chmod(path, 0o600)
    fs.pipe(path, b"new")
    assert fs.info(path)["mode"] == 0o600


@pytest.mark.parametrize("mode", ["wb", "w"])
@pytest.mark.parametrize("through_open_file", [False, True])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_failed_write_leaves_the_old_file(fs, root, mode, through_open_file, compression):
    path = f"{root}/file"
    fs.pipe(path, b"old")
    opened = (fsspec.open if through_open_file else fs.open)(f"fs3://{path}", mode, compression=compression)

    def write_and_fail():
        with opened as file:
            file.write(DATA if mode == "wb" else "text")
            assert fs.cat(path) == b"old"
            raise KeyError

    with pytest.warns(RuntimeWarning, match="was not written"), pytest.raises(KeyError):
        write_and_fail()
    assert fs.cat(f"{root}/*") == {path: b"old"} and names(fs, root) == ["file"]


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "lzma", "zip"])
def test_a_compressed_file_exists_once_it_is_closed(fs, root, compression):
    with fs.open(f"{root}/text", "wt", compression=compression) as text:
        text.write("row")
    with fs.transaction, fs.open(f"{root}/binary", "wb", compression=compression) as binary:
        binary.write(b"row")
    opened = fsspec.open(f"fs3://{root}/opened", "wb", compression=compression).open()
    opened.write(b"row")
    opened.close()
    assert [fs.read_text(f"{root}/{name}", compression=compression) for name in names(fs, root)] == ["row"] * 3


def test_a_file_exists_however_the_program_lets_go_of_it(fs, root):
    fs.open(f"{root}/dropped", "w").write("row")
    with gzip.GzipFile(fileobj=fs.open(f"{root}/wrapped.gz", "wb"), mode="wb") as wrapper:
        wrapper.write(b"row")
    del wrapper

    handled = fs.open(f"{root}/handled", "w")
    try:
        handled.write("row")
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        handled.close()
    for leave in (SystemExit(0), StopIteration()):
        with pytest.raises(type(leave)), fs.open(f"{root}/{type(leave).__name__}", "w") as file:
            file.write("row")
            raise leave

    # The garbage collector finalises the inner, older objects first.
    cycle = [io.TextIOWrapper(fs.open(f"{root}/cycle{suffix}", "wb", compression="infer")) for suffix in ("", ".gz")]
    cycle[0].write("row"), cycle[1].write("row"), cycle.append(cycle)
    del cycle
    gc.collect()
    assert [fs.read_text(f"{root}/{name}", compression="infer") for name in names(fs, root)] == ["row"] * 7


PRELUDE = """
import atexit, fsspec, multiprocessing, os, sys, threading
def start(name, mode="w", **options):
    file = fs.open(f"{sys.argv[1]}/{name}", mode, compression="infer", **options)
    file.write("row")
    return file
def start_all(prefix):
    return [start(prefix + "new"), start(prefix + "new.gz"), start(prefix + "log", "a"), start(prefix + "log.gz", "a")]
fs = fsspec.filesystem("fs3")
"""
COMPLETE_EXITS = {
    "exit handlers": (
        """
atexit.register(lambda: [file.close() for file in files] + [start("late").close()])
files = start_all("")
""",
        5,
    ),
    "first use in an exit handler": ('atexit.register(lambda: globals().update(files=start_all("")))', 4),
    "finalisers": (
        """
class Footer:
    def __init__(self, name):
        self.file, self.cycle = fs.open(f"{sys.argv[1]}/{name}", "w"), self
    def __del__(self):
        self.file.write("row")
        self.file.close()
files, footer = start_all(""), Footer("footer")
# These are finalised after the standard library has been cleared, or never.
sys.kept = start_all("late-"), Footer("late-footer"), list(sys.modules.values())[::-1][:200]
import ctypes
ctypes.pythonapi.Py_IncRef(ctypes.py_object(start_all("leaked-")))
""",
        14,
    ),
    "forked processes": (
        """
log = fs.open(f"{sys.argv[1]}/shared", "a")
log.write("r")
log.flush()
kept = start("parent")
def work():
    global files
    files = start_all("worker-")
    log.write("ow")
    try:
        kept.write("refused")
    except OSError:
        start("refused")
worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
os._exit(worker.exitcode)
""",
        7,
    ),
}


@pytest.mark.parametrize("route", COMPLETE_EXITS)
def test_files_that_are_open_at_exit_are_completed(fs, root, route):
    code, count = COMPLETE_EXITS[route]
    done = python(PRELUDE + code, root)
    assert done.returncode == 0 and "fs3" not in done.stderr, done.stderr
    found = {name: fs.read_text(f"{root}/{name}", compression="infer") for name in names(fs, root)}
    assert list(found.values()) == ["row"] * count, found


@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ('file = start("file"); raise KeyError', "ended with an exception"),
        ('start("file", autocommit=False).close()', "transaction was never completed"),
        ('file = start("d/file"); fs.rm(sys.argv[1] + "/d", recursive=True); del file', "no such file"),
        ('file = start("d/file"); fs.rm(sys.argv[1] + "/d", recursive=True); os._exit(0)', "no such file"),
        ('atexit.register(start("d/file").close); fs.rm(sys.argv[1] + "/d", recursive=True)', "no such file"),
        (
            """opened = threading.Event()
work = lambda: (start("file"), opened.set(), threading.Event().wait())
threading.Thread(target=work, daemon=True).start(); opened.wait()""",
            "still running",
        ),
    ],
)
def test_a_file_that_cannot_be_completed_fails_the_process(fs, root, code, cause):
    fs.pipe(f"{root}/file", b"old")
    done = python(PRELUDE + code, root)
    assert done.returncode == 1 and cause in done.stderr, done.stderr
    assert names(fs, root) == ["file"] and fs.cat(f"{root}/file") == b"old"


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 50), marks=pytest.mark.slow)], ids=["few", "many"])
def test_random_calls_agree_with_the_local_file_system(fs, root, tmp_path, seeds):
    succeeded = set()
    for seed in seeds:
        fs.mkdir(f"{root}/{seed}")
        (tmp_path / str(seed)).mkdir()
        succeeded |= fsspec_differential.compare(fs, f"{root}/{seed}", f"{tmp_path}/{seed}", seed, steps=150)
    assert succeeded == set(fsspec_differential.CALLS)


def test_names_that_exist_are_not_patterns_and_links_are_not_followed(fs, root, tmp_path):
    fs.pipe({f"{root}/{name}/file": name.encode() for name in ("run1", "run[1]")})
    assert fs.cat(f"{root}/run[1]/file") == b"run[1]"
    fs.cp(f"{root}/run[1]/file", f"{root}/copy")
    fs.get(f"{root}/run[1]", f"{tmp_path}/run[1]", recursive=True)
    fs.put(f"{tmp_path}/run[1]/file", f"{root}/put")
    assert fs.cat(f"{root}/copy") == fs.cat(f"{root}/put") == b"run[1]"
    fs.rm(f"{root}/run[1]/*")
    with pytest.raises(FileNotFoundError):
        fs.rm(f"{root}/run[1]/file")
    for remove in (lambda: fs.rm(f"{root}/l*", True, 3), lambda: fs.mv(f"{root}/l*", f"{root}/run[1]/", True)):
        fs.symlink("run1", f"{root}/latest")
        remove()
        assert fs.cat(f"{root}/run1/file") == b"run1" and not fs.lexists(f"{root}/latest")


def test_copies_of_trees_keep_links_to_directories(fs, root, tmp_path):
    fs.pipe(f"{root}/run/step/file", b"x")
    for target, name in [("step", "latest"), ("missing", "dangling"), ("step/file", "best")]:
        fs.symlink(target, f"{root}/run/{name}")
    fs.cp(f"{root}/run", f"{root}/copy", recursive=True)
    for _ in range(2):
        fs.get(f"{root}/copy/", f"{tmp_path}/copy", recursive=True)
    fs.put(f"{tmp_path}/copy", f"{root}/back", recursive=True)
    assert fs.cat(f"{root}/back/latest/file") == fs.cat(f"{root}/back/best") == b"x"
    assert [entry["islink"] for entry in fs.ls(f"{root}/back")] == [False, True, True, False]
    fs.cp(f"{root}/run/latest", f"{root}/named", recursive=True)
    assert not fs.islink(f"{root}/named") and fs.cat(f"{root}/named/file") == b"x"


def test_a_move_into_a_quota_copies_or_changes_nothing(fs, root, state):
    fs.pipe({f"{root}/small/sub/file": b"x", **{f"{root}/large/{number}": b"x" for number in range(9)}})
    fs.symlink("sub", f"{root}/small/link")
    fs.chmod(f"{root}/small/sub/file", 0o600)
    fs.mkdir(f"{root}/team")
    ff(state, "fs", "quota", "set", f"{root}/team", "--files", "8", "--wait")
    before = fsspec_differential.tree(fs, f"{root}/small")
    fs.mv(f"{root}/small", f"{root}/team", recursive=True)
    assert fsspec_differential.tree(fs, f"{root}/team/small") == before and not fs.exists(f"{root}/small")
    with pytest.raises(OSError) as full:
        fs.mv(f"{root}/large", f"{root}/team", recursive=True)
    assert full.value.errno == errno.EDQUOT
    assert names(fs, f"{root}/team") == ["small"] and len(names(fs, f"{root}/large")) == 9


def test_permissions_are_those_of_the_current_user(fs, root):
    if os.geteuid() != 0:
        assert not os.environ.get("FIREFLY_REQUIRE_ALL"), "this test needs root"
        pytest.skip("needs root")
    fs.chmod(root, 0o777)
    fs.pipe({f"{root}/protected": b"old", f"{root}/shared": b"old"})
    fs.chmod(f"{root}/shared", 0o666)
    code = """
import fsspec, os, sys
fs = fsspec.filesystem("fs3").get_mapper(sys.argv[1]).dirfs
fs.ls("")
os.setuid(4001)
os.umask(0o077)
fs.pipe({"own": b"new", "shared": b"new"})
fs.touch("shared", truncate=False)
for write in (fs.touch, lambda path: fs.open(path, "a"), lambda path: fs.cp("own", path)):
    try:
        write("protected")
    except PermissionError:
        print("refused")
"""
    done = python(code, root)
    assert done.stdout.split() == ["refused"] * 3, done.stderr
    found = [(fs.cat(entry["name"]), entry["uid"], entry["mode"] & 0o066) for entry in fs.ls(root)]
    assert found == [(b"new", 4001, 0), (b"old", 0, 0o044), (b"new", 0, 0o066)]


def test_readers_can_be_pickled_and_cached(fs, root, tmp_path):
    path = f"{root}/file"
    fs.pipe(path, DATA)
    cached = fsspec.filesystem("blockcache", fs=fs, cache_storage=str(tmp_path))
    for _ in range(2):
        with cached.open(path, block_size=1 << 20) as file:
            assert file.seek(5) == 5 and file.read() == DATA[5:]
    assert not isinstance(file, fsspec.spec.AbstractBufferedFile), "the second reader uses the local copy"
    with fs.open(path) as file:
        file.read(7)
        pickled = pickle.dumps(file)
    assert pickle.loads(pickled).read() == DATA[7:]
    with fs.open(path, "wb") as file, pytest.raises(ValueError, match="cannot pickle"):
        pickle.dumps(file)
    with pytest.raises(OSError, match="replaced"):
        pickle.loads(pickled)


def test_an_exception_handler_can_write_a_file(fs, root):
    try:
        raise KeyError
    except KeyError:
        fs.pipe(f"{root}/report", b"failed")
    assert fs.cat(f"{root}/report") == b"failed"


def test_a_programs_own_context_manager_keeps_the_file_that_it_closes(fs, root):
    class Results:
        def __enter__(self):
            self.file = fs.open(f"{root}/results", "w")
            return self.file

        def __exit__(self, *exception):
            self.file.close()

    class Exit(RuntimeError):
        exit_code = 0

    with pytest.raises(KeyError), Results() as file:
        file.write("so far")
        raise KeyError
    with pytest.raises(Exit), fs.open(f"{root}/command", "w") as file:
        file.write("done")
        raise Exit
    assert fs.cat([f"{root}/results", f"{root}/command"]) == {f"{root}/results": b"so far", f"{root}/command": b"done"}


@pytest.mark.parametrize("is_late", [False, True])
def test_an_interrupted_close_can_be_repeated(fs, root, monkeypatch, is_late):
    def interrupted(*arguments):
        monkeypatch.undo()
        if is_late:
            file._output._file.close(*arguments)
        raise KeyboardInterrupt

    file = fs.open(f"{root}/file", "wb")
    file.write(b"data")
    monkeypatch.setattr(file._output, "_file", SimpleNamespace(close=interrupted))
    with pytest.raises(KeyboardInterrupt):
        file.close()
    file.close()
    assert file.closed and fs.cat(f"{root}/file") == b"data" and names(fs, root) == ["file"]


def test_cat_ranges_equals_slices_and_reports_each_error(fs, root):
    contents = {f"{root}/large": DATA * 2, f"fs3:/{root}/small": b"small", f"{root}/empty": b""}
    fs.pipe(contents)
    bounds = [None, 0, 1, 4, -1, -3, 1 << 40, -(1 << 40)]
    ranges = [(path, start, end) for path in list(contents)[1:] for start in bounds for end in bounds]
    ranges += [(f"{root}/large", start, start + 100) for start in range(0, 7 << 20, 65_531)]
    ranges += [(f"{root}/large", 3, None), (f"{root}/large", -70_000, -1)]
    assert fs.cat_ranges(*map(list, zip(*ranges))) == [contents[path][start:end] for path, start, end in ranges]
    assert fs.cat_ranges([], [], []) == []
    assert fs.cat_ranges([f"{root}/small"] * 2, [0, 3], [2, 5], max_gap=9) == [b"sm", b"ll"]
    assert fs.cat_ranges([f"{root}/small"] * 2, numpy.array([1, 2]), (3, 5)) == [b"ma", b"all"]

    paths = [f"{root}/small", f"{root}/missing", root, "a\0b", f"{root}/large"]
    results = fs.cat_ranges(paths, 1, [3, 3, 3, 3, 2.5])
    assert list(map(type, results)) == [bytes, FileNotFoundError, IsADirectoryError, ValueError, TypeError]
    assert results[0] == b"ma" and f"{root}/missing" in str(results[1])
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(paths, 1, 3, on_error="raise")
    for arguments, error in ((paths, [1], 3), ValueError), ((root, 1, 3), TypeError):
        for implementation in fs.cat_ranges, fsspec.filesystem("file").cat_ranges:
            with pytest.raises(error):
                implementation(*arguments)


def test_cat_ranges_is_one_batch_for_parquet_and_references(fs, root):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    pytest.importorskip("pandas")
    from fsspec.parquet import open_parquet_file

    table = pyarrow.table({name: range(number, number + 20_000) for number, name in enumerate("abc")})
    parquet.write_table(table, f"{root}/table", filesystem=fs, row_group_size=5000)
    with open_parquet_file(f"{root}/table", fs=fs, columns=["b"], engine="pyarrow", max_gap=0) as file:
        assert parquet.read_table(file, columns=["b"]) == table.select(["b"])

    fs.pipe_file(f"{root}/data", DATA)
    references = {str(at): [f"fs3:/{root}/data", at, 10] for at in range(0, len(DATA), 100_000)}
    view = fsspec.filesystem("reference", fo=references, fs={"fs3": fs}, max_gap=0)
    calls = []
    sys.setprofile(lambda _, event, function: calls.append(function.__qualname__) if event == "c_call" else None)
    try:
        contents = view.cat(list(references))
    finally:
        sys.setprofile(None)
    assert contents == {key: DATA[int(key) :][:10] for key in references}
    assert [name for name in calls if name.startswith(("Client.", "File."))] == ["Client.read_ranges"]


def test_a_forgotten_writer_does_not_replace_newer_contents(fs, root):
    forgotten = fs.open(f"{root}/file", "wb")
    forgotten.write(b"old")
    fs.pipe(f"{root}/file", b"new")
    del forgotten
    gc.collect()
    assert fs.cat(f"{root}/file") == b"new" and names(fs, root) == ["file"]


def test_a_forgotten_writer_stays_outdated_after_an_append(fs, root):
    forgotten = fs.open(f"{root}/file", "wb")
    forgotten.write(b"old")
    fs.pipe(f"{root}/file", b"new")
    with fs.open(f"{root}/file", "ab") as file:
        file.write(b"er")
    del forgotten
    gc.collect()
    assert fs.cat(f"{root}/file") == b"newer"


def test_other_files_survive_a_missing_key_and_colliding_moves(fs, root):
    mapper = fs.get_mapper(root)
    mapper.setitems({"run1": b"1", "a/x": b"a", "b/x": b"b"})
    assert mapper.pop("run[1]", None) is None and mapper.getitems(["run1", "run[1]"], on_error="omit") == {"run1": b"1"}
    with pytest.raises(FileExistsError, match="cannot move both"):
        fs.mv([f"{root}/a/x", f"{root}/b/x"], f"{root}/out/")
    assert dict(mapper) == {"run1": b"1", "a/x": b"a", "b/x": b"b"}
    mapper.clear()
    assert names(fs, root) == []


def test_a_download_onto_the_same_file_is_refused(fs, root, state, tmp_path):
    if os.geteuid() != 0:
        assert not os.environ.get("FIREFLY_REQUIRE_ALL")
        pytest.skip("a mount needs root")
    fs.pipe(f"{root}/file", b"data")
    ff(state, "fs", "mount", tmp_path)
    try:
        with pytest.raises(shutil.SameFileError):
            fs.get(f"{root}/file", f"{tmp_path}{root}/file")
    finally:
        ff(state, "fs", "umount", tmp_path)
    assert fs.cat(f"{root}/file") == b"data"


def test_a_transaction_continues_after_a_failed_file(fs, root):
    with fs.transaction:
        with pytest.warns(RuntimeWarning), pytest.raises(KeyError), fs.open(f"{root}/failed", "wb"):
            raise KeyError
        fs.pipe(f"{root}/good", b"x")
    assert names(fs, root) == ["good"]


def test_a_killed_writer_leaves_the_old_file(fs, root):
    fs.pipe(f"{root}/file", b"old")
    code = "import fsspec, os, sys; f = fsspec.filesystem('fs3').open(sys.argv[1], 'wb'); f.write(bytes(9 << 20))"
    assert python(f"{code}; os.kill(os.getpid(), 9)", f"{root}/file").returncode == -signal.SIGKILL
    assert fs.cat(f"{root}/*") == {f"{root}/file": b"old"} and list(fs.get_mapper(root)) == ["file"]
    assert len(names(fs, root)) == 2, "the incomplete file is only hidden"


def test_one_of_two_exclusive_writers_wins(fs, root):
    first, second = fs.open(f"{root}/file", "xb"), fs.open(f"{root}/file", "xb")
    first.write(b"first")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    assert fs.cat(f"{root}/file") == b"first" and names(fs, root) == ["file"]


def test_a_transaction_names_its_files_at_the_end(fs, root):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{root}/dropped", b"x")
        raise KeyError
    with fs.transaction:
        fs.pipe(f"{root}/kept", b"x")
        assert not fs.exists(f"{root}/kept")
    assert names(fs, root) == ["kept"]


def test_changes_of_another_client_are_seen_at_once(fs, root, state, tmp_path):
    path = f"{root}/file"
    assert not fs.exists(path)
    for data in (b"one", b"two", DATA, b""):
        (tmp_path / "file").write_bytes(data)
        ff(state, "fs", "put", tmp_path / "file", path)
        assert fs.cat(path) == data and [entry["size"] for entry in fs.ls(root)] == [len(data)]
    ff(state, "fs", "rm", path)
    assert not fs.exists(path) and fs.ls(root) == []


def test_a_free_threaded_interpreter_is_refused(monkeypatch):
    load = importlib.import_module("firefly_fs3._client").library.__wrapped__
    monkeypatch.setattr(sys, "abiflags", "t")
    with pytest.raises(ImportError, match="free-threaded"):
        load()


def test_torch_is_not_imported(root):
    code = "import fsspec, sys; fsspec.filesystem('fs3').pipe(sys.argv[1], b'x'); assert 'torch' not in sys.modules"
    done = python(code, f"{root}/file")
    assert (done.returncode, done.stderr) == (0, "")


def test_forked_children_use_the_file_system_and_inherited_readers(fs, root):
    fs.pipe({f"{root}/file": DATA, f"{root}/replaced": DATA})
    reader, replaced, writer = fs.open(f"{root}/file"), fs.open(f"{root}/replaced"), fs.open(f"{root}/parent", "wb")
    assert reader.read(10) == DATA[:10]
    fs.pipe(f"{root}/replaced", b"new")
    writer.write(b"before")
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(3)

    def child(number):
        assert reader.read() == DATA[10:]
        with pytest.raises(OSError) as stale:
            replaced.read()
        assert stale.value.errno == errno.ESTALE
        with pytest.raises(OSError, match="before a fork"):
            writer.write(b"child")
        writer.close()
        with fs.open(f"{root}/child-{number}", "wb") as file:
            # All temporary names exist at once.
            barrier.wait(60)
            file.write(DATA[number:])

    children = [context.Process(target=child, args=(number,), daemon=True) for number in range(3)]
    for process in children:
        process.start()
    for process in children:
        process.join(120)
    assert [process.exitcode for process in children] == [0, 0, 0]
    assert not fs.exists(f"{root}/parent")
    writer.write(b" and after")
    writer.close()
    assert fs.cat(f"{root}/parent") == b"before and after"
    assert reader.read() == DATA[10:] and replaced.read() == DATA
    assert all(fs.cat(f"{root}/child-{number}") == DATA[number:] for number in range(3))


def test_data_loader_workers(fs, root):
    from torch.utils.data import DataLoader

    samples = {f"{root}/{number}": DATA[: number * 1000] for number in range(40)}
    fs.pipe(samples)
    restored = pickle.loads(pickle.dumps(fs))
    loader = DataLoader(list(samples), None, num_workers=2, collate_fn=restored.cat, multiprocessing_context="fork")
    for _ in range(2):
        assert list(loader) == list(samples.values())


def test_pandas_and_pyarrow(fs, root):
    import pandas as pd
    import pyarrow as pa
    import pyarrow.dataset as ds
    import pyarrow.parquet as pq

    frame = pd.DataFrame({"number": range(50_000), "part": [0, 1] * 25_000})
    frame.to_parquet(f"fs3://{root}/table.parquet")
    assert pd.read_parquet(f"fs3://{root}/table.parquet").equals(frame)
    frame.to_csv(f"fs3://{root}/table.csv.gz", index=False)
    assert pd.read_csv(f"fs3://{root}/table.csv.gz").equals(frame)
    ds.write_dataset(pa.table(frame), f"{root}/set", filesystem=fs, format="parquet", partitioning=["part"])
    table = ds.dataset(f"{root}/set", filesystem=fs, partitioning=["part"]).to_table(filter=ds.field("part") == 1)
    assert sorted(table["number"].to_pylist()) == list(range(1, 50_000, 2))
    for spelling in (root[1:], f"fs3:/{root}"):
        assert ds.dataset(f"{spelling}/set", filesystem=fs).count_rows() == 50_000
    assert pq.read_table(f"fsspec+fs3:/{root}/table.parquet").num_rows == 50_000


def test_hugging_face_datasets(fs, root, tmp_path, monkeypatch):
    import datasets

    # Offline mode refuses every URL. Without it, only this setting keeps `datasets` off the network.
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    rows = [{"text": f"row {number}"} for number in range(100)]
    datasets.Dataset.from_list(rows).save_to_disk(f"fs3://{root}/saved")
    assert datasets.load_from_disk(f"fs3://{root}/saved").to_list() == rows
    for shard in range(2):
        fs.write_text(f"{root}/{shard}.jsonl", "\n".join(map(json.dumps, rows[shard * 50 :][:50])))
    for streaming in (True, False):
        options = {"split": "train", "streaming": streaming, "cache_dir": str(tmp_path)}
        assert list(datasets.load_dataset("json", data_files=f"fs3://{root}/*.jsonl", **options)) == rows


@pytest.mark.filterwarnings("ignore:fsync not supported", "ignore:torch.distributed is")
def test_torch_distributed_checkpoint(root):
    import torch
    import torch.distributed.checkpoint as dcp

    saved, loaded = {"weights": torch.randn(700, 700)}, {"weights": torch.zeros(700, 700)}
    dcp.save(saved, checkpoint_id=f"fs3://{root}/step-1")
    dcp.load(loaded, checkpoint_id=f"fs3://{root}/step-1")
    assert torch.equal(loaded["weights"], saved["weights"])


def assert_every_query_fails(fs, cause):
    for query in (fs.exists, fs.isdir, fs.isfile, fs.find, fs.glob, fs.cat_file):
        with pytest.raises(ConnectionError, match=cause):
            query("/data")


def test_a_wrong_secret_or_a_missing_cluster_is_an_error(state, tmp_path):
    wrong = fsspec.filesystem("fs3", state=tmp_path)
    assert_every_query_fails(wrong, "no cluster in")
    shutil.copy(state / "cluster.toml", tmp_path)
    secret = tmp_path / "secret"
    secret.write_text("5" * len((state / "secret").read_text().strip()))
    secret.chmod(0o600)
    assert_every_query_fails(wrong, "secret")


@pytest.mark.slow
def test_a_stopped_cluster_is_an_error_and_not_a_stale_read(tmp_path):
    start_cluster(tmp_path)
    try:
        connected = fsspec.filesystem("fs3", state=tmp_path)
        connected.pipe("/file", b"x")
    finally:
        ff(tmp_path, "down")
    with pytest.raises(ConnectionError, match="/other"):
        connected.pipe("/other", b"x")
    with pytest.raises(ConnectionError, match="/file"):
        connected.cat_file("/file")
    done = python("import fsspec, sys; fsspec.filesystem('fs3', state=sys.argv[1]).exists('/')", tmp_path)
    assert "ConnectionError" in done.stderr and "ff status" in done.stderr


def test_a_snapshot_is_readable_hidden_and_read_only(state, fs, root):
    fs.pipe(f"{root}/file", DATA)
    ff(state, "fs", "snapshot", "create", root, "one")
    fs.pipe(f"{root}/file", b"new")
    old = f"{root}/.snapshots/one/file"
    assert fs.cat_file(old) == DATA
    assert fs.cat_ranges([old, old], [1, 2 << 20], [5, 3 << 20]) == [DATA[1:5], DATA[2 << 20 :]]
    assert fs.find(root) == [f"{root}/file"]
    assert fs.find(f"{root}/.snapshots") == [old]
    with pytest.raises(OSError) as refused:
        fs.pipe(old, b"other")
    assert refused.value.errno == errno.EROFS
    ff(state, "fs", "snapshot", "delete", root, "one")
    assert not fs.exists(old)
