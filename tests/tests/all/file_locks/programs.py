"""Locking programs: programs.py NAME A B. A and B are two mounts of one cluster, or one local directory. A program
raises an exception if it sees a wrong result."""

import errno
import fcntl
import os
import random
import select
import signal
import sqlite3
import struct
import subprocess
import sys
import tempfile
import time
from functools import partial

HOW = {"flock": fcntl.flock, "lockf": fcntl.lockf}


def worker():
    """Evaluates each input line as a Python expression, and prints the result."""
    files = {}

    def record(command, name, kind, start, length):
        lock = struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0)
        return struct.unpack("hhqqi4x", fcntl.fcntl(files[name], command, lock))

    def get(name, kind, start, length):
        found = record(fcntl.F_GETLK, name, kind, start, length)
        return "free" if found[0] == fcntl.F_UNLCK else "taken"

    def opens(name, path):
        files[name] = os.open(path, os.O_RDWR | os.O_CREAT)

    known = {
        "opens": opens,
        "dup": lambda name, old: files.__setitem__(name, os.dup(files[old])),
        "close": lambda name: os.close(files.pop(name)),
        "record": lambda *lock: record(fcntl.F_SETLK, *lock) and None,
        "wait": lambda *lock: record(fcntl.F_SETLKW, *lock) and None,
        "of_file": lambda *lock: record(37, *lock) and None,  # F_OFD_SETLK
        "get": get,
        "flock": lambda name, how: fcntl.flock(files[name], how),
    }
    for line in sys.stdin:
        try:
            print(eval(line, known), flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno], flush=True)


class Worker:
    def __init__(self):
        command = [sys.executable, __file__, "worker", "", ""]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, line):
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def answer(self):
        return self.process.stdout.readline().strip()

    def ask(self, line):
        self.send(line)
        return self.answer()

    def wait_for_lock(self, name, lock):
        """Requests a lock with F_SETLKW, and returns once the worker is blocked in that call."""
        self.send(f"wait('{name}', {lock})")
        deadline = time.monotonic() + 120
        while True:
            with open(f"/proc/{self.process.pid}/syscall") as file:
                call = file.read().split()
            if call[2:3] == [hex(fcntl.F_SETLKW)]:
                return
            assert time.monotonic() < deadline, f"the worker does not block on the lock: {call}"
            time.sleep(0.01)

    def end(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait()


def random_results(directories, seed):
    """The results of random non-blocking lock calls by three processes on two files."""
    choose = random.Random(seed)
    workers = [Worker() for _ in range(3)]
    results = []
    open_files = [set() for _ in workers]
    for step in range(250):
        n = choose.randrange(3)
        opened, path = open_files[n], f"{directories[n % len(directories)]}/same-{seed}-{choose.randrange(2)}"
        name = f"{choose.choice('abc')}"
        start, length = choose.randrange(20), choose.choice([0, 1, 2, 5, 10])
        kind = choose.choice([fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK])
        how = choose.choice([fcntl.LOCK_SH, fcntl.LOCK_EX]) | fcntl.LOCK_NB
        if name not in opened:
            line = f"opens('{name}', '{path}')"
            opened.add(name)
        else:
            line = choose.choice(
                [f"record('{name}', {kind}, {start}, {length})"] * 6
                + [f"of_file('{name}', {kind}, {start}, {length})"] * 2
                + [f"get('{name}', {choose.choice([fcntl.F_RDLCK, fcntl.F_WRLCK])}, {start}, {length})"] * 3
                + [f"flock('{name}', {how})"] * 3
                + [f"flock('{name}', {fcntl.LOCK_UN})", f"close('{name}')"]
            )
            if line.startswith("close"):
                opened.discard(name)
        results.append(f"{n} {line.replace(path, os.path.basename(path))} {workers[n].ask(line)}")
    for one in workers:
        one.end()
    return results


def as_local(a, b):
    """Every result equals that of a local disk, whether the processes are on one node or on two."""
    for seed in range(6):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as local:
            right = random_results([local], seed)
        for directories in ([a], [a, b]):
            for step, (mine, wanted) in enumerate(zip(random_results(directories, seed), right)):
                assert mine == wanted, f"seed {seed}, {directories}, step {step}: {mine}, on a local disk {wanted}"


def count(a, b, synced=0, times=60):
    """Processes on both nodes add one to a number in a file, each time under a lock."""
    for name, lock in HOW.items():
        path = f"count-{name}"
        with open(f"{a}/{path}", "wb") as file:
            file.write(b"%-16d" % 0)
        children = []
        for n in range(4):
            pid = os.fork()
            if pid == 0:
                fd = os.open(f"{(a, b)[n % 2]}/{path}", os.O_RDWR | synced)
                for _ in range(times):
                    lock(fd, fcntl.LOCK_EX)
                    number = int(os.pread(fd, 16, 0))
                    os.pwrite(fd, b"%-16d" % (number + 1), 0)
                    lock(fd, fcntl.LOCK_UN)
                os._exit(0)
            children.append(pid)
        assert all(os.waitpid(pid, 0)[1] == 0 for pid in children), "a child failed"
        with open(f"{b}/{path}", "rb") as file:
            number = int(file.read())
        assert number == 4 * times, f"{name}: {number} instead of {4 * times}"


def database(a, b):
    """Processes on both nodes write to one SQLite database at the same time."""
    path = "database"
    with sqlite3.connect(f"{a}/{path}") as connection:
        connection.execute("create table t(node, n)")
    connection.close()
    children = []
    for node, directory in enumerate((a, b)):
        pid = os.fork()
        if pid == 0:
            connection = sqlite3.connect(f"{directory}/{path}", timeout=120)
            for n in range(40):
                with connection:
                    connection.execute("insert into t values(?, ?)", (node, n))
            connection.close()
            os._exit(0)
        children.append(pid)
    assert all(os.waitpid(pid, 0)[1] == 0 for pid in children), "a writer failed"
    connection = sqlite3.connect(f"{b}/{path}")
    rows = connection.execute("select count(*) from t").fetchone()[0]
    check = connection.execute("pragma integrity_check").fetchone()[0]
    assert (rows, check) == (80, "ok"), (rows, check)


def promptly(what, answers):
    begun = time.monotonic()
    answer = answers()
    took = time.monotonic() - begun
    assert took < 3, f"{what}: after {took:.1f} s"
    return answer


def ends(a, b):
    """A waiter gets the lock when the holder exits, and can itself be killed or interrupted."""
    holder, waiter, other = Worker(), Worker(), Worker()
    whole = f"{fcntl.F_WRLCK}, 0, 0"
    for one, directory in ((holder, a), (waiter, b), (other, b)):
        one.ask(f"opens('f', '{directory}/ends')")
        one.ask(f"opens('g', '{directory}/ends-2')")
    assert holder.ask(f"record('f', {whole})") == "None"
    waiter.wait_for_lock("f", whole)
    promptly("a program that waits for a lock is killed", lambda: waiter.end(signal.SIGKILL))
    other.wait_for_lock("f", whole)
    holder.end(signal.SIGKILL)
    assert promptly("the lock of a killed program is granted to the waiter", other.answer) == "None"

    # A deadlock across two nodes.
    third = Worker()
    third.ask(f"opens('f', '{a}/ends')")
    third.ask(f"opens('g', '{a}/ends-2')")
    assert third.ask(f"record('g', {whole})") == "None"
    third.wait_for_lock("f", whole)
    other.send(f"wait('g', {whole})")
    # The request that reaches the metadata server second closes the cycle, and is refused.
    ready, _, _ = select.select([third.process.stdout, other.process.stdout], [], [])
    if third.process.stdout in ready:
        assert third.answer().startswith("EDEADL")
        third.ask("close('g')")
        assert other.answer() == "None"
        third.wait_for_lock("f", whole)
    else:
        assert other.answer().startswith("EDEADL")
    other.ask("close('f')")
    assert promptly("closing the file releases the lock", third.answer) == "None"

    # A signal whose handler ends the wait.
    class Interrupted(Exception):
        pass

    def handler(*_):
        raise Interrupted

    signal.signal(signal.SIGALRM, handler)
    for lock in HOW.values():
        if lock is fcntl.flock:
            assert third.ask(f"flock('f', {fcntl.LOCK_EX})") == "None"
        with open(f"{b}/ends", "r+") as file:
            signal.setitimer(signal.ITIMER_REAL, 0.5)
            try:
                promptly("a signal ends the wait", partial(lock, file, fcntl.LOCK_EX))
                raise AssertionError("two processes hold the lock")
            except Interrupted:
                pass
    third.end()
    other.end()


def hold(a, b):
    """Locks a file, prints "held", and writes to the file once per input line."""
    file = os.open(f"{a}/held", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    fcntl.flock(file, fcntl.LOCK_EX)
    print("held", flush=True)
    for _ in sys.stdin:
        try:
            os.write(file, b"x")
            print("written", flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno], flush=True)


def take(a, b):
    """Prints whether the lock is free, and then waits for it."""
    file = os.open(f"{a}/held", os.O_RDWR)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        print("free", flush=True)
    except BlockingIOError:
        print("taken", flush=True)
        fcntl.flock(file, fcntl.LOCK_EX)
        print("free", flush=True)


if __name__ == "__main__":
    name, a, b = sys.argv[1:]
    worker() if name == "worker" else globals()[name](a, b)
