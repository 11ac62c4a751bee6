"""Typical user programs, given one directory's path on two nodes: users.py NAME ARGUMENTS.

A program raises an exception if it sees a wrong result.
"""

import json
import logging
import mmap
import os
import pickle
import shutil
import sqlite3
import sys
import time


def expect(found, wanted, what: str) -> None:
    if found != wanted:
        raise SystemExit(f"{what}: {str(found)[:200]} and not {str(wanted)[:200]}")


def sqlite(here: str, there: str) -> None:
    for mode in ("delete", "wal"):
        rows = 0
        for turn in range(4):
            db = sqlite3.connect(f"{(here, there)[turn % 2]}/{mode}.db")
            db.execute(f"pragma journal_mode={mode}")
            db.execute("pragma mmap_size=100000000")
            db.execute("create table if not exists t(x, y)")
            with db:
                db.executemany("insert into t values(?, ?)", [(turn, "x" * 500)] * 100)
            rows += 100
            expect(db.execute("select count(*) from t").fetchone()[0], rows, f"rows, {mode}, turn {turn}")
            expect(db.execute("pragma integrity_check").fetchone()[0], "ok", f"{mode}, turn {turn}")
            db.close()


def logging_handlers(here: str, there: str) -> None:
    loggers = []
    for who, directory in (("a", here), ("b", there)):
        logger = logging.getLogger(who)
        handler = logging.FileHandler(f"{directory}/train.log")
        handler.setFormatter(logging.Formatter("%(name)s %(message)s"))
        logger.addHandler(handler)
        loggers.append((who, logger))
    wanted = []
    for step in range(100):
        for who, logger in loggers[:: 1 if step % 3 else -1]:
            text = f"step {step} {'.' * (step * 37 % 300)}"
            logger.error(text)
            wanted.append(f"{who} {text}")
    logging.shutdown()
    for directory in (here, there):
        with open(f"{directory}/train.log") as log:
            expect(log.read().splitlines(), wanted, "lines")


def mapped_checkpoint(here: str, there: str) -> None:
    """Checkpoints that are mapped and read on demand, as safetensors and numpy do."""
    size = 3_000_000
    with open(f"{there}/model", "wb") as file:
        file.write(b"\0" * size)
    for step in range(1, 8):
        reader = os.open(f"{here}/model", os.O_RDONLY)
        old = mmap.mmap(reader, 0, access=mmap.ACCESS_READ)
        expect(old[:1], bytes([step - 1]), f"first byte before step {step}")
        with open(f"{there}/model.tmp", "wb") as file:
            file.write(bytes([step]) * (size + step))
        os.replace(f"{there}/model.tmp", f"{there}/model")
        if old[:] != bytes([step - 1]) * (size + step - 1 if step > 1 else size):
            raise SystemExit(f"step {step}: the mapped checkpoint has changed")
        with open(f"{here}/model", "rb") as file:
            if file.read() != bytes([step]) * (size + step):
                raise SystemExit(f"step {step}: the new checkpoint is incomplete")
        old.close()
        os.close(reader)


def shared_mapping(here: str, there: str) -> None:
    size = 200_000
    with open(f"{here}/array", "wb") as file:
        file.write(bytes(size))
    maps = []
    for directory in (here, there):
        file = os.open(f"{directory}/array", os.O_RDWR)
        maps.append((mmap.mmap(file, size), file))
    for turn in range(20):
        offset = turn * 9973 % (size - 5000)
        mapped, _ = maps[turn % 2]
        mapped[offset : offset + 5000] = bytes([turn + 1]) * 5000
        mapped.flush()
        _, file = maps[1 - turn % 2]
        found = os.pread(file, 5000, offset)
        expect(found, bytes([turn + 1]) * 5000, f"bytes from {offset}, turn {turn}")


def pipeline(here: str, there: str) -> None:
    """Each step reads the previous step's output from the other node, using the standard library."""
    for step in range(20):
        source, target = (here, there) if step % 2 else (there, here)
        state = {"step": step, "loss": [1 / (i + 1) for i in range(step * 50)]}
        if step:
            with open(f"{source}/state.json") as file:
                expect(json.load(file)["step"], step - 1, "step of state.json")
            with open(f"{source}/state.pickle", "rb") as file:
                expect(pickle.load(file)["step"], step - 1, "step of state.pickle")
            expect(sorted(os.listdir(f"{source}/epoch{step - 1}")), ["data", "done"], f"epoch {step - 1}")
            shutil.rmtree(f"{source}/epoch{step - 1}")
        expect([n for n in os.listdir(target) if n.startswith("epoch")], [], "old epochs")
        with open(f"{target}/state.json", "w") as file:
            json.dump(state, file)
        with open(f"{target}/state.pickle", "wb") as file:
            pickle.dump(state, file)
        os.makedirs(f"{target}/epoch{step}", exist_ok=True)
        shutil.copy2(f"{target}/state.json", f"{target}/epoch{step}/data")
        open(f"{target}/epoch{step}/done", "x").close()


def truncate_without_privileges(path: str, length: str) -> None:
    """A service that opens its file as root, drops its privileges, and then calls ftruncate."""
    file = os.open(path, os.O_RDWR)
    os.setresgid(1000, 1000, 1000)
    os.setresuid(1000, 1000, 1000)
    os.ftruncate(file, int(length))
    expect(os.fstat(file).st_size, int(length), "length")


def read_beside_a_delayed_truncation(directory: str) -> None:
    """The kernel applies a truncation when its thread runs again, which a real-time process on its CPU delays."""
    path, content = f"{directory}/shrinks", b"x" * 10_000
    with open(path, "wb") as file:
        file.write(content)
        os.fsync(file.fileno())
    reader, (*others, occupied) = os.open(path, os.O_RDONLY), os.sched_getaffinity(0)
    os.posix_fadvise(reader, 0, 0, os.POSIX_FADV_DONTNEED)
    writer, (started, start) = os.open(path, os.O_WRONLY), os.pipe()
    if os.fork() == 0:
        os.sched_setaffinity(0, [occupied])
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        if os.fork() == 0:
            # This runs as soon as the parent waits for the mount.
            os.write(start, b"1")
            end = time.monotonic() + 0.8
            while time.monotonic() < end:
                pass
        else:
            os.ftruncate(writer, 100)
            os.wait()
        os._exit(0)
    os.sched_setaffinity(0, others or [occupied])
    os.read(started, 1)
    time.sleep(0.15)
    found = os.pread(reader, len(content), 0)
    expect(os.wait()[1], 0, "status of the truncation")
    expect(found.count(0), 0, "zeros that nobody wrote")
    expect(os.pread(reader, len(content), 0), content[:100], "content after the truncation")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
