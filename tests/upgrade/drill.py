"""A rolling upgrade and a rollback under load, which must cause no error, job restart or long pause.

    drill.py --before FF --now FF [--port-base 19600]

`FF` are the binaries of the two releases. Roles are replaced one after the other by `ff up --restart`, as an operator would, while
fio writes and verifies, a job of two ranks trains, short jobs are submitted and files are made, renamed and read, on a mount of
each release. Needs root, FUSE and fio.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

LONGEST = 2.0
"""Seconds for which users may wait."""


class Watch:
    """What users do, how long each call took at most, and what failed."""

    def __init__(self) -> None:
        self.stop = threading.Event()
        self.phase = ""
        self.longest: dict[tuple[str, str], float] = {}
        self.errors: list[str] = []
        self.calls = 0
        self.lock = threading.Lock()

    def note(self, what: str, took: float, phase: str, error: object = None) -> None:
        with self.lock:
            self.calls += 1
            self.longest[(phase, what)] = max(took, self.longest.get((phase, what), 0.0))
            if error is not None:
                self.errors.append(f"{phase}: {what}: {error}")
                print(f"  FAILED after {took:.2f} s: {self.errors[-1]}", flush=True)
            elif took > LONGEST:
                print(f"  {phase}: {what} took {took:.2f} s", flush=True)

    def call(self, what: str, do: Callable[[], None]) -> None:
        began, phase, error = time.monotonic(), self.phase, None
        try:
            do()
        except (OSError, AssertionError) as caught:
            error = caught
        self.note(what, time.monotonic() - began, phase, error)


def run(ff: str, state: Path, *words: str) -> str:
    done = subprocess.run([ff, "--state", str(state), *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"ff {' '.join(words)}: exit code {done.returncode}: {done.stderr.strip()[-500:]}"
    return done.stdout


def use_files(watch: Watch, name: str, folder: Path) -> None:
    """Names and contents must be as this program left them."""
    rng, known = random.Random(name), dict[str, bytes]()
    folder.mkdir(exist_ok=True)

    def make(path: Path, content: bytes) -> None:
        with open(path, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        known[path.name] = content

    def check(path: Path) -> None:
        assert path.read_bytes() == known[path.name], f"{path} has the wrong contents"

    def move(old: Path, new: Path) -> None:
        os.rename(old, new)
        known[new.name] = known.pop(old.name)

    def remove(path: Path) -> None:
        path.unlink()
        del known[path.name]

    def compare() -> None:
        found = set(os.listdir(folder))
        assert found == set(known), f"directory entries differ in {folder}: {found ^ set(known)}"

    for number in range(sys.maxsize):
        if watch.stop.is_set():
            break
        path, other = folder / f"f{number % 40}", folder / f"f{rng.randrange(40)}"
        content = rng.randbytes(rng.choice([10, 5_000, 300_000]))
        watch.call(f"{name}: write", partial(make, path, content))
        if other.name in known:
            watch.call(f"{name}: read", partial(check, other))
        if path.name in known and number % 5 == 0 and other != path:
            watch.call(f"{name}: rename", partial(move, path, other))
        if other.name in known and number % 7 == 0:
            watch.call(f"{name}: remove", partial(remove, other))
        watch.call(f"{name}: list", compare)
        time.sleep(0.05)


def submit(watch: Watch, programs: dict[str, str], state: Path) -> None:
    """Short jobs, by turns with the commands of both releases."""

    def job(name: str, number: int) -> None:
        words = ("run", "-n", "1", "--", "echo", f"job {number}")
        try:
            said = run(programs[name], state, *words)
        except AssertionError as error:
            # The first release gives up at once while the scheduler is started anew.
            if name != "before" or "Connection refused" not in str(error):
                raise
            time.sleep(1)
            said = run(programs[name], state, *words)
        assert f"job {number}" in said

    def look(name: str) -> None:
        run(programs[name], state, "fs", "ls", "/")

    for number in range(sys.maxsize):
        if watch.stop.is_set():
            break
        name = list(programs)[number % 2]
        watch.call(f"ff run ({name})", partial(job, name, number))
        watch.call(f"ff fs ls ({name})", partial(look, name))
        time.sleep(0.2)


def verify(folder: Path, seconds: int) -> "subprocess.Popen[str]":
    folder.mkdir()
    words = f"""fio --name=verify --directory={folder} --rw=randrw --bs=64k --size=48m --time_based --runtime={seconds}
        --verify=crc32c --verify_backlog=64 --verify_fatal=1 --fsync=32 --ioengine=psync --rate_iops=60,60
        --output-format=json --group_reporting"""
    # It leaves a file where it runs.
    return subprocess.Popen(
        words.split(), cwd=folder.parent, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", required=True)
    parser.add_argument("--now", required=True)
    parser.add_argument("--port-base", default="19600")
    parser.add_argument("--seconds", type=int, default=150, help="how long fio runs; the rest waits for it")
    options = parser.parse_args()
    before, now = options.before, options.now
    scratch = Path(tempfile.mkdtemp(prefix="ff-upgrade-"))
    state, mounts = scratch / "state", {name: scratch / name for name in ("before", "now")}
    for folder in mounts.values():
        folder.mkdir()
    watch = Watch()
    try:
        run(before, state, "up", "--port-base", options.port_base, "--agents", "3")
        run(before, state, "fs", "mount", str(mounts["before"]))
        work = mounts["before"] / "job"
        work.mkdir()
        steps = Path(__file__).with_name("steps.py")
        run(before, state, "run", "-d", "-n", "2", "--name", "steps", "--", sys.executable, str(steps), str(work))
        fio = verify(mounts["before"] / "fio", options.seconds)
        users = [
            threading.Thread(target=use_files, args=(watch, "old mount", mounts["before"] / "files")),
            threading.Thread(target=submit, args=(watch, {"before": before, "now": now}, state)),
        ]
        for user in users:
            user.start()

        def turn(phase: str, *words: str) -> None:
            watch.phase = phase
            print(f"{phase}: ff {' '.join(words)}", flush=True)
            began = time.monotonic()
            run(now, state, *words)
            time.sleep(5)
            print(f"  {time.monotonic() - began:.0f} s", flush=True)

        watch.phase = "before"
        time.sleep(5)
        turn("upgrade", "up", "--restart")
        run(now, state, "fs", "mount", str(mounts["now"]))
        users.append(threading.Thread(target=use_files, args=(watch, "new mount", mounts["now"] / "others")))
        users[-1].start()
        time.sleep(5)
        assert json.loads(run(now, state, "--json", "upgrade", "status"))["may_go_back"]
        turn("rollback", "up", "--restart", "--with", before)
        turn("second upgrade", "up", "--restart")
        turn("finalise", "upgrade", "finish")
        watch.stop.set()
        for user in users:
            user.join()
        said, _ = fio.communicate()
        (work / "end").touch()
        job = ""
        while "steps" not in job.split("longest")[0]:
            job = run(now, state, "job", "logs", "steps")
            time.sleep(0.5)
        attempts = run(now, state, "job", "status", "steps")
        verified = json.loads(said[said.index("{") :])["jobs"][0] if fio.returncode == 0 else {}
        for kind in ("read", "write", "sync"):
            if verified:
                watch.note(f"fio: {kind}", verified[kind]["lat_ns"]["max"] / 1e9, "all")
        if fio.returncode != 0:
            watch.errors.append(f"fio: {said[-1000:]}")
        watch.note("a job's step", max(float(line.split()[-1]) for line in job.splitlines() if "longest" in line), "all")
        if "restarts  0" not in attempts:
            watch.errors.append(f"the job was restarted: {attempts}")
    finally:
        watch.stop.set()
        for folder in mounts.values():
            subprocess.run([now, "--state", str(state), "fs", "umount", str(folder)], capture_output=True, check=False)
        subprocess.run([now, "--state", str(state), "down"], capture_output=True, check=False)
    print(f"\n{'':24}{'longest wait, s':>16}")
    for (phase, what), took in sorted(watch.longest.items()):
        print(f"{phase:24}{took:>16.2f}  {what}")
    late = [what for what, took in watch.longest.items() if took > LONGEST]
    print(f"\n{watch.calls} calls, {len(watch.errors)} errors, {len(late)} call types slower than {LONGEST} s")
    print(f"logs: {state / 'logs'}")
    sys.exit(bool(watch.errors or late))


if __name__ == "__main__":
    main()
