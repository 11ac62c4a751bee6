"""A rolling upgrade and a rollback under load, which must cause no error, job restart or long pause.

    drill.py --before FF --now FF [--port-base 19600]

`FF` are the binaries of the two releases. Roles are replaced one after the other by `ff up --restart`, as an operator would, while
fio writes and verifies, a job of two ranks trains, short jobs are submitted and files are made, renamed and read, on a mount of
each release. The ring library of each release, which is beside its `FF`, writes and reads on both mounts. Needs root, FUSE and fio.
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
from contextlib import closing
from functools import partial
from pathlib import Path

from ring import BLOCK, BLOCKS, Ring

MAX_LATENCY_S = 2.0
"""The maximum latency of a call, in seconds."""


class Monitor:
    """The maximum latency of each kind of call, and the errors."""

    def __init__(self) -> None:
        self.stop = threading.Event()
        self.phase = ""
        self.longest: dict[tuple[str, str], float] = {}
        self.errors: list[str] = []
        self.calls = 0
        self.lock = threading.Lock()

    def record(self, what: str, took: float, phase: str, error: object = None) -> None:
        with self.lock:
            self.calls += 1
            self.longest[(phase, what)] = max(took, self.longest.get((phase, what), 0.0))
            if error is not None:
                self.errors.append(f"{phase}: {what}: {error}")
                print(f"  FAILED after {took:.2f} s: {self.errors[-1]}", flush=True)
            elif took > MAX_LATENCY_S:
                print(f"  {phase}: {what} took {took:.2f} s", flush=True)

    def call(self, what: str, do: Callable[[], None]) -> None:
        began, phase, error = time.monotonic(), self.phase, None
        try:
            do()
        except (OSError, AssertionError) as caught:
            error = caught
        self.record(what, time.monotonic() - began, phase, error)


def run(ff: str, state: Path, *words: str) -> str:
    done = subprocess.run([ff, "--state", str(state), *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"ff {' '.join(words)}: exit code {done.returncode}: {done.stderr.strip()[-500:]}"
    return done.stdout


def use_files(monitor: Monitor, name: str, directory: Path) -> None:
    """Changes files, and checks that entries and contents match this program's model."""
    rng, known = random.Random(name), dict[str, bytes]()
    directory.mkdir(exist_ok=True)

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
        found = set(os.listdir(directory))
        assert found == set(known), f"directory entries differ in {directory}: {found ^ set(known)}"

    for number in range(sys.maxsize):
        if monitor.stop.is_set():
            break
        path, other = directory / f"f{number % 40}", directory / f"f{rng.randrange(40)}"
        content = rng.randbytes(rng.choice([10, 5_000, 300_000]))
        monitor.call(f"{name}: write", partial(make, path, content))
        if other.name in known:
            monitor.call(f"{name}: read", partial(check, other))
        if path.name in known and number % 5 == 0 and other != path:
            monitor.call(f"{name}: rename", partial(move, path, other))
        if other.name in known and number % 7 == 0:
            monitor.call(f"{name}: remove", partial(remove, other))
        monitor.call(f"{name}: list", compare)
        time.sleep(0.05)


def use_ring(monitor: Monitor, name: str, ff: str, path: Path, mounts: list[Path]) -> None:
    """Writes through the ring of `ff`'s release. Reads back through it, and on all `mounts`, which may become more."""

    def round_trip(ring: Ring) -> None:
        content = os.urandom(BLOCKS * BLOCK)
        ring.write(content)
        assert ring.read() == content, f"the ring has read the wrong contents of {path}"
        for mount in mounts:
            assert (mount / path.name).read_bytes() == content, f"{mount / path.name} has the wrong contents"

    try:
        with closing(Ring(str(Path(ff).resolve().with_name("libfs3ring.so")), path)) as ring:
            while not monitor.stop.wait(0.2):
                monitor.call(name, partial(round_trip, ring))
    except OSError as error:
        monitor.record(name, 0, monitor.phase, error)


def submit(monitor: Monitor, programs: dict[str, str], state: Path) -> None:
    """Submits short jobs, alternating between the two releases' binaries."""

    def job(name: str, number: int) -> None:
        assert f"job {number}" in run(programs[name], state, "run", "-n", "1", "--", "echo", f"job {number}")

    def list_root(name: str) -> None:
        run(programs[name], state, "fs", "ls", "/")

    for number in range(sys.maxsize):
        if monitor.stop.is_set():
            break
        name = list(programs)[number % 2]
        monitor.call(f"ff run ({name})", partial(job, name, number))
        monitor.call(f"ff fs ls ({name})", partial(list_root, name))
        time.sleep(0.2)


def verify(directory: Path, seconds: int) -> "subprocess.Popen[str]":
    directory.mkdir()
    words = f"""fio --name=verify --directory={directory} --rw=randrw --bs=64k --size=48m --time_based --runtime={seconds}
        --verify=crc32c --verify_backlog=64 --verify_fatal=1 --fsync=32 --ioengine=psync --rate_iops=60,60
        --output-format=json --group_reporting"""
    # It leaves a file where it runs.
    return subprocess.Popen(
        words.split(), cwd=directory.parent, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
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
    for directory in mounts.values():
        directory.mkdir()
    monitor = Monitor()
    try:
        # Each release must continue the control plane backup of the other, whose format may differ.
        backup = str(scratch / "backup")
        run(before, state, "up", "--port-base", options.port_base, "--agents", "3", "--backup", backup)
        run(before, state, "fs", "mount", str(mounts["before"]))
        work = mounts["before"] / "job"
        work.mkdir()
        steps = Path(__file__).with_name("steps.py")
        run(before, state, "run", "-d", "-n", "2", "--name", "steps", "--", sys.executable, str(steps), str(work))
        fio = verify(mounts["before"] / "fio", options.seconds)
        users = [
            threading.Thread(target=use_files, args=(monitor, "old mount", mounts["before"] / "files")),
            threading.Thread(target=submit, args=(monitor, {"before": before, "now": now}, state)),
        ]
        for user in users:
            user.start()
        mounted: list[Path] = []

        def start_rings(name: str, mount: Path) -> None:
            mounted.append(mount)
            for ring, ff in ("old", before), ("new", now):
                arguments = (monitor, f"{name}: {ring} ring", ff, mount / f"{ring}-ring-{mount.name}", mounted)
                users.append(threading.Thread(target=use_ring, args=arguments))
                users[-1].start()

        start_rings("old mount", mounts["before"])

        def run_phase(phase: str, *words: str) -> None:
            monitor.phase = phase
            print(f"{phase}: ff {' '.join(words)}", flush=True)
            began = time.monotonic()
            run(now, state, *words)
            time.sleep(5)
            print(f"  {time.monotonic() - began:.0f} s", flush=True)

        monitor.phase = "before"
        time.sleep(5)
        run_phase("upgrade", "up", "--restart")
        run(now, state, "fs", "mount", str(mounts["now"]))
        users.append(threading.Thread(target=use_files, args=(monitor, "new mount", mounts["now"] / "others")))
        users[-1].start()
        start_rings("new mount", mounts["now"])
        time.sleep(5)
        run_phase("rollback", "up", "--restart", "--binary", before)
        run_phase("second upgrade", "up", "--restart")
        run(now, state, "upgrade", "status")
        run_phase("finalise", "upgrade", "finish")
        monitor.stop.set()
        for user in users:
            user.join()
        output, _ = fio.communicate()
        (work / "end").touch()
        job = ""
        while "steps" not in job.split("longest")[0]:
            job = run(now, state, "job", "logs", "steps")
            time.sleep(0.5)
        attempts = run(now, state, "job", "status", "steps")
        verified = json.loads(output[output.index("{") :])["jobs"][0] if fio.returncode == 0 else {}
        for kind in ("read", "write", "sync"):
            if verified:
                monitor.record(f"fio: {kind}", verified[kind]["lat_ns"]["max"] / 1e9, "all")
        if fio.returncode != 0:
            monitor.errors.append(f"fio: {output[-1000:]}")
        monitor.record("a job's step", max(float(line.split()[-1]) for line in job.splitlines() if "longest" in line), "all")
        if "restarts  0" not in attempts:
            monitor.errors.append(f"the job was restarted: {attempts}")
    finally:
        monitor.stop.set()
        for directory in mounts.values():
            subprocess.run([now, "--state", str(state), "fs", "umount", str(directory)], capture_output=True, check=False)
        subprocess.run([now, "--state", str(state), "down"], capture_output=True, check=False)
    print(f"\n{'':24}{'longest wait, s':>16}")
    for (phase, what), took in sorted(monitor.longest.items()):
        print(f"{phase:24}{took:>16.2f}  {what}")
    late = [what for what, took in monitor.longest.items() if took > MAX_LATENCY_S]
    print(f"\n{monitor.calls} calls, {len(monitor.errors)} errors, {len(late)} call types slower than {MAX_LATENCY_S} s")
    print(f"logs: {state / 'logs'}")
    sys.exit(bool(monitor.errors or late))


if __name__ == "__main__":
    main()
