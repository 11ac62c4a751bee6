"""Packed samples: what is written is read, together or one by one, and nothing else is."""

import json
import multiprocessing
import os
import pickle
import random
import runpy
import signal
import struct
import sys
import zlib

import numpy
import pytest
import torch
from firefly.checkpoint.native import crc32c
from firefly.data import Batches, Records, write_records
from torch.utils.data import ConcatDataset, DataLoader, Subset


def samples_of(seed, number=1200, largest=300):
    """More than two pages of the index; some are empty, some are equal."""
    numbers = random.Random(seed)
    return [numbers.randbytes(numbers.choice((0, 1, numbers.randint(0, largest)))) for _ in range(number)]


def write_ffrecord(path, samples):
    """As HFAiLab's ffrecord has it: all numbers are little-endian, the checksums zlib's."""
    checks = [zlib.crc32(sample) for sample in samples]
    starts = [12 + 12 * len(samples) + sum(map(len, samples[:at])) for at in range(len(samples))]
    index = struct.pack(f"<q{len(samples)}I{len(samples)}q", len(samples), *checks, *starts)
    path.write_bytes(struct.pack("<I", zlib.crc32(index)) + index + b"".join(samples))


@pytest.fixture(params=["ours", "ffrecord"])
def packed(request, tmp_path):
    """A file in either format, and what is in it."""
    samples = samples_of(1)
    path = tmp_path / "packed"
    (write_records if request.param == "ours" else write_ffrecord)(path, samples)
    return path, samples


@pytest.mark.parametrize("cache", [True, False])
def test_any_samples_in_any_order(packed, cache):
    path, samples = packed
    records = Records(path, cache=cache)
    assert len(records) == len(samples)
    assert list(records) == samples
    records.check()
    for seed in range(50):
        numbers = random.Random(seed)
        wanted = [numbers.randrange(-len(samples), len(samples)) for _ in range(numbers.randint(0, 300))]
        assert records.__getitems__(wanted) == [samples[index] for index in wanted]
    # Neighbours, joined to large requests.
    assert records.__getitems__(range(len(samples))) == samples
    with pytest.raises(IndexError, match=r"packed: sample 1200 is out of range for 1200 samples"):
        records.__getitems__([3, 1200])


def test_no_damage_passes(packed):
    """Wherever a bit is flipped and wherever the file ends: an error names the file, and no other content is read."""
    path, samples = packed
    whole = path.read_bytes()
    end = len(whole)
    places = [*range(64), *random.Random(2).sample(range(4096, end), 150), end - 1]
    for place in places:
        changed = bytearray(whole)
        changed[place] ^= 1 << (place % 8)
        path.write_bytes(changed)
        noticed = False
        try:
            records = Records(path)
            for first in range(0, len(records), 100):
                try:
                    assert records.__getitems__(range(first, first + 100)) == samples[first : first + 100]
                except ValueError as error:
                    assert str(path) in str(error), error
                    noticed = True
            records.check()
        except ValueError as error:
            assert str(path) in str(error), error
            noticed = True
        assert noticed, place
    for length in [0, 5, 12, 64, 4096, *random.Random(3).sample(range(end), 50), end - 1]:
        path.write_bytes(whole[:length])
        with pytest.raises(ValueError, match="packed: "):
            Records(path).check()


def test_damage_is_named_by_file_and_sample(tmp_path):
    for part in range(2):
        write_records(tmp_path / "set", [bytes([part, each % 256]) * 50 for each in range(600)], part=part, parts=2)
    path = tmp_path / "set" / "1-of-2.records"
    with open(path, "r+b") as file:
        file.seek(4096 + 100 * 7)
        file.write(b"wrong")
    records = Records(tmp_path / "set")
    assert records[606] == bytes([1, 6]) * 50
    said = r"set/1-of-2\.records: sample 607 is damaged"
    for read in (lambda: records[607], lambda: records.__getitems__(range(1200)), records.check):
        with pytest.raises(ValueError, match=said):
            read()
    with open(path, "r+b") as file:
        file.seek(-1000, os.SEEK_END)
        file.write(b"wrong")
    # The index page was verified and cached before the damage.
    assert records[1150] == bytes([1, 550 % 256]) * 50
    records = Records(tmp_path / "set")
    with pytest.raises(ValueError, match=r"1-of-2\.records: is damaged: its index is invalid for samples 1110 to 1199"):
        records[1150]
    os.truncate(path, 5000)
    with pytest.raises(ValueError, match=r"1-of-2\.records: was truncated while it was open"):
        records[1150]
    with pytest.raises(ValueError, match=r"1-of-2\.records: is truncated or modified: it has 5000 bytes"):
        Records(tmp_path / "set")


def test_several_processes_write_parts(tmp_path):
    path, samples = tmp_path / "set", samples_of(4)
    fork = multiprocessing.get_context("fork")
    writers = [
        fork.Process(target=write_records, args=(path, samples[part::3]), kwargs={"part": part, "parts": 3})
        for part in range(3)
    ]
    for writer in writers[1:]:
        writer.start()
    for writer in writers[1:]:
        writer.join()
    with pytest.raises(ValueError, match="set: part 0 of 3 is missing"):
        Records(path)
    writers[0].start()
    writers[0].join()
    assert list(Records(path)) == [*samples[0::3], *samples[1::3], *samples[2::3]]
    with pytest.raises(FileExistsError, match=r"set/2-of-3\.records: exists already"):
        write_records(path, samples, part=2, parts=3)


def test_a_file_is_whole_or_does_not_exist(tmp_path):
    path = tmp_path / "packed"

    def fails(end):
        yield from samples_of(5)
        end()

    with pytest.raises(ZeroDivisionError):
        write_records(path, fails(lambda: 1 // 0))
    assert os.listdir(tmp_path) == []
    killed = multiprocessing.get_context("fork").Process(
        target=write_records, args=(path, fails(lambda: os.kill(os.getpid(), signal.SIGKILL)))
    )
    killed.start()
    killed.join()
    assert killed.exitcode == -signal.SIGKILL
    assert not path.exists()
    assert write_records(path, []) == 0
    assert len(Records(path)) == 0


def test_what_a_sample_can_be(tmp_path):
    path = tmp_path / "packed"
    array = numpy.arange(5, dtype=numpy.float32)
    write_records(path, [b"a", bytearray(b"b"), memoryview(b"cd")[1:], array])
    assert list(Records(path)) == [b"a", b"b", b"d", array.tobytes()]
    rows = [{"text": "one"}, {"text": "two"}]
    write_records(tmp_path / "rows", rows, lambda row: json.dumps(row).encode())
    assert list(Records(tmp_path / "rows", json.loads)) == rows
    with pytest.raises(TypeError, match="new: sample 1 is str, not bytes: pass `encode`"):
        write_records(tmp_path / "new", [b"a", "b"])
    with pytest.raises(ValueError, match="new: sample 1 has 4294967296 bytes, but the limit is 4294967295"):
        write_records(tmp_path / "new", [b"a", numpy.empty(1 << 32, numpy.uint8)])
    with pytest.raises(ValueError, match="part 2 of 2 does not exist"):
        write_records(tmp_path / "new", [], part=2, parts=2)
    with pytest.raises(FileNotFoundError, match="nowhere"):
        Records(tmp_path / "nowhere")
    (tmp_path / "text").write_text("This is a text, and holds no samples.")
    for other in ("text", ""):
        with pytest.raises(ValueError, match="contains no packed samples"):
            Records(tmp_path / other)


def with_luck(content):
    return content, random.random(), torch.rand(1).item()


class OneByOne(list):
    def __getitem__(self, index):
        return with_luck(super().__getitem__(index))


def test_batches_and_loaders(tmp_path):
    """Through `Batches` a sample has its own random numbers, though all of a batch are read together."""
    path, samples = tmp_path / "packed", [str(each).encode() for each in range(40)]
    write_records(path, samples)
    records = Records(path, with_luck)
    collate = {"collate_fn": list}
    together = list(Batches(records, 12, **collate))
    assert sorted(sample[0] for batch in together for sample in batch) == sorted(samples)
    assert list(Batches(OneByOne(samples), 12, **collate)) == together
    assert list(Batches(records, 12, num_workers=2, **collate)) == together
    half = Subset(records, range(0, 40, 2))
    assert sorted(sample[0] for batch in Batches(half, 10, **collate) for sample in batch) == sorted(samples[::2])
    plain = DataLoader(Records(path), 15, num_workers=1, multiprocessing_context="fork", **collate)
    assert [sample for batch in plain for sample in batch] == samples


def test_rows_of_hugging_face(tmp_path):
    datasets = pytest.importorskip("datasets", reason="Hugging Face datasets NOT TESTED: pip install datasets")
    rows = datasets.Dataset.from_dict({"number": list(range(20)), "text": [f"row {each}" for each in range(20)]})
    write_records(tmp_path / "packed", rows, lambda row: json.dumps(row).encode())
    packed = Batches(Records(tmp_path / "packed", json.loads), 8, collate_fn=list)
    assert list(packed) == list(Batches(rows, 8, collate_fn=list))


def test_other_processes_open_the_same_files(tmp_path):
    path = tmp_path / "packed"
    write_records(path, [b"a", b"b"])
    sent = pickle.dumps(Records(path, bytes.upper))
    assert list(pickle.loads(sent)) == [b"A", b"B"]
    path.unlink()
    write_records(path, [b"a", b"c"])
    with pytest.raises(ValueError, match="packed: the data set changed"):
        pickle.loads(sent)


def test_a_folder_of_ffrecord_files(tmp_path):
    samples = samples_of(6, 30)
    for number in range(3):
        write_ffrecord(tmp_path / f"PART_{number}.ffr", samples[10 * number : 10 * number + 10])
    assert list(Records(tmp_path)) == samples


def test_opening_does_not_read_the_index(tmp_path):
    """A hundred million samples, of which only the header is there."""
    number, index = 10**8, 4096 + 10**12
    header = struct.pack("<8sIIQQI24x", b"FFRECRDS", 1, 0, number, index, 0)
    path = tmp_path / "packed"
    path.write_bytes(header + struct.pack("<I", crc32c(header)))
    os.truncate(path, index + -(-number // 510) * 4096)
    records = Records(path)
    assert len(records) == number
    with pytest.raises(ValueError, match="its index is invalid for samples 99999780 to 99999999"):
        records[-1]


def test_commands(tmp_path, monkeypatch, capsys):
    (tmp_path / "folder" / "cats").mkdir(parents=True)
    (tmp_path / "folder" / "cats" / "1.png").write_bytes(b"one\0")
    (tmp_path / "folder" / "2.png").write_bytes(b"")
    monkeypatch.chdir(tmp_path)

    def command(*arguments):
        monkeypatch.setattr(sys, "argv", ["firefly.data", *arguments])
        monkeypatch.delitem(sys.modules, "firefly.data", raising=False)
        with pytest.raises(SystemExit) as end:
            runpy.run_module("firefly.data", run_name="__main__")
        said = capsys.readouterr()
        return end.value.code, said.out + said.err

    assert command("pack", "folder", "packed") == (0, "packed: 2 samples\n")
    assert [sample.split(b"\0", 1) for sample in Records("packed")] == [[b"2.png", b""], [b"cats/1.png", b"one\0"]]
    assert command("check", "packed") == (0, "packed: 2 samples, no corruption\n")
    for arguments, what in (
        (("pack", "folder", "packed"), "packed: exists already"),
        (("pack", "folder", "folder/packed"), "folder/packed: is inside the directory"),
        (("pack", "nowhere", "other"), "nowhere"),
        (("check", "folder"), "folder: contains no packed samples"),
    ):
        code, said = command(*arguments)
        assert code == 1 and what in said


@pytest.mark.parametrize("workers", [0, 1])
def test_batches_deliver_undecoded_views_as_bytes(tmp_path, workers):
    write_records(tmp_path / "packed", [b"ab", b"cd"])
    batches = Batches(Records(tmp_path / "packed", views=True), 2, shuffle=False, num_workers=workers)
    assert list(next(iter(batches))) == [b"ab", b"cd"]


def test_a_fractional_index_is_refused(packed):
    with pytest.raises(TypeError, match="must be integers"):
        Records(packed[0])[1.9]


@pytest.mark.parametrize("write", [write_records, write_ffrecord])
@pytest.mark.parametrize("index", [0, 999], ids=["cached index page", "new index page"])
def test_a_file_that_is_overwritten_while_it_is_open_is_refused(tmp_path, write, index):
    for name in "old", "new":
        write(tmp_path / name, [name.encode()] * 1000)
    records = Records(tmp_path / "old")
    assert records[0] == b"old"
    (tmp_path / "old").write_bytes((tmp_path / "new").read_bytes())
    for _ in range(2):
        with pytest.raises(ValueError, match="was overwritten while it was open"):
            records[index]


class Suffixed(Records):
    def __init__(self, path, suffix):
        super().__init__(path)
        self.suffix = suffix

    def __getitem__(self, index):
        return super().__getitem__(index) + self.suffix


class SuffixedBatches(Suffixed):
    def __getitems__(self, indices):
        return [sample + self.suffix for sample in super().__getitems__(indices)]


@pytest.mark.parametrize("subclass", [Suffixed, SuffixedBatches])
def test_loaders_apply_the_transform_of_a_subclass_once(tmp_path, subclass):
    write_records(tmp_path / "packed", [b"a", b"b"])
    records = subclass(tmp_path / "packed", b"!")
    for dataset in records, Subset(records, [0, 1]), pickle.loads(pickle.dumps(records)):
        for loader in Batches, DataLoader:
            assert list(loader(dataset, 2, shuffle=False)) == [[b"a!", b"b!"]]


def test_views_behind_a_wrapper_are_delivered_as_bytes(tmp_path):
    write_records(tmp_path / "packed", [b"one"])
    dataset = ConcatDataset([Records(tmp_path / "packed", views=True)] * 2)
    for workers in 0, 1:
        assert list(Batches(dataset, 2, num_workers=workers)) == [[b"one", b"one"]]


def test_masks_slices_urls_and_fifos_are_refused(tmp_path):
    write_records(tmp_path / "packed", [b"a", b"b"])
    for indices, kind in (torch.tensor([True, False]), "bools"), ([slice(1)], "slices"):
        with pytest.raises(TypeError, match=f"must be integers, not {kind}"):
            Records(tmp_path / "packed").read(indices)
    for use in Records, lambda path: write_records(path, []):
        with pytest.raises(ValueError, match="cannot use a URL"):
            use("fs3://packed")
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(ValueError, match="not a regular file"):
        Records(tmp_path / "fifo")
