"""`fs3://` on a real cluster: fsspec's own test suite, the libraries that use it, forks and failures."""

import errno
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

import fsspec
import pytest
from fsspec.tests import abstract

FF = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target")) / "debug" / "ff"
DATA = os.urandom(3 << 20)


def start_cluster(directory):
    if not FF.exists():
        assert not os.environ.get("FIREFLY_REQUIRE_ALL"), f"{FF} is missing"
        pytest.skip("ff is missing; run `cargo build -p firefly-cli`")
    ff(directory, "up", "--port-base=0", "--storage-servers=2", "--agents=1")


def ff(state, *arguments):
    done = subprocess.run([FF, "--state", state, *arguments], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def python(code, *arguments):
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)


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
    assert fs.ls(root, detail=False) == [f"{root}/file"]


def test_names_need_not_be_utf8(fs, root):
    names = sorted(f"{root}/{name}" for name in [os.fsdecode(b"\xff\xfe"), "größe", "a b", "n" * 255])
    for name in names:
        fs.pipe(name, os.fsencode(name))
    assert fs.cat(f"{root}/*") == {name: os.fsencode(name) for name in names}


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
def test_a_failed_write_leaves_the_old_file(fs, root, mode, through_open_file):
    path = f"{root}/file"
    fs.pipe(path, b"old")
    opened = fsspec.open(f"fs3://{path}", mode) if through_open_file else fs.open(path, mode)

    def write_and_fail():
        with opened as file:
            file.write(DATA if mode == "wb" else "text")
            assert fs.cat(path) == b"old"
            raise KeyError

    with pytest.warns(RuntimeWarning, match="was not written"), pytest.raises(KeyError):
        write_and_fail()
    with pytest.warns(RuntimeWarning, match="never closed"):
        fs.open(path, mode).write(b"new" if mode == "wb" else "new")
    assert fs.cat(f"{root}/*") == {path: b"old"} and len(fs.ls(root)) == 1


def test_an_exception_handler_can_write_a_file(fs, root):
    try:
        raise KeyError
    except KeyError:
        fs.pipe(f"{root}/report", b"failed")
    assert fs.cat(f"{root}/report") == b"failed"


def test_a_killed_writer_leaves_the_old_file(fs, root):
    fs.pipe(f"{root}/file", b"old")
    code = "import fsspec, os, sys; f = fsspec.filesystem('fs3').open(sys.argv[1], 'wb'); f.write(bytes(9 << 20))"
    assert python(f"{code}; os.kill(os.getpid(), 9)", f"{root}/file").returncode == -signal.SIGKILL
    assert fs.cat(f"{root}/file") == b"old"


def test_one_of_two_exclusive_writers_wins(fs, root):
    first, second = fs.open(f"{root}/file", "xb"), fs.open(f"{root}/file", "xb")
    first.write(b"first")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    assert fs.cat(f"{root}/file") == b"first" and len(fs.ls(root)) == 1


def test_a_transaction_names_its_files_at_the_end(fs, root):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{root}/dropped", b"x")
        raise KeyError
    with fs.transaction:
        fs.pipe(f"{root}/kept", b"x")
        assert not fs.exists(f"{root}/kept")
    assert fs.ls(root, detail=False) == [f"{root}/kept"]


def test_changes_of_another_client_are_seen_at_once(fs, root, state, tmp_path):
    path = f"{root}/file"
    assert not fs.exists(path)
    for data in (b"one", b"two", DATA, b""):
        (tmp_path / "file").write_bytes(data)
        ff(state, "fs", "put", tmp_path / "file", path)
        assert fs.cat(path) == data and [entry["size"] for entry in fs.ls(root)] == [len(data)]
    ff(state, "fs", "rm", path)
    assert not fs.exists(path) and fs.ls(root) == []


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

    frame = pd.DataFrame({"number": range(50_000), "part": [0, 1] * 25_000})
    frame.to_parquet(f"fs3://{root}/table.parquet")
    assert pd.read_parquet(f"fs3://{root}/table.parquet").equals(frame)
    frame.to_csv(f"fs3://{root}/table.csv.gz", index=False)
    assert pd.read_csv(f"fs3://{root}/table.csv.gz").equals(frame)
    ds.write_dataset(pa.table(frame), f"{root}/set", filesystem=fs, format="parquet", partitioning=["part"])
    table = ds.dataset(f"{root}/set", filesystem=fs, partitioning=["part"]).to_table(filter=ds.field("part") == 1)
    assert sorted(table["number"].to_pylist()) == list(range(1, 50_000, 2))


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
