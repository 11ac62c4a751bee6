"""How much longer a training run takes when its ranks are killed: under `ff run`, torchrun with DCP, and torchft.

    survive.py --ff FF [--steps 3000] [--seconds 0.2] [--kills 3] [--seed 1] [--json FILE]

A step is a sleep that stands for a real step of about 10 s, so 3 kills in 3,000 steps model one per 2.8 hours.
Restarts are not scaled down, so they weigh far more than in real runs. All runs are concurrent, each with two ranks.
The runs with faults lose a random rank at random steps.
"""

import argparse
import os
import random
import re
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import venv
from pathlib import Path

from common import table, write

HERE = Path(__file__).resolve().parent
WAYS = ("ff run", "torchrun and DCP", "torchft")
# It does not import beside later releases of the others.
TORCHFT = ("torchft==0.2.0", "opentelemetry-sdk==1.39.1", "opentelemetry-exporter-otlp-proto-http==1.39.1")


def python_of_torchft(scratch: Path) -> Path:
    return scratch / "torchft" / "bin" / "python"


def install_torchft(scratch: Path) -> bool:
    """Into an environment of its own, which finds torch in this one: it wants other packages than what is here."""
    python = str(python_of_torchft(scratch))
    venv.create(scratch / "torchft", with_pip=True)
    where = [python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    its = subprocess.run(where, check=True, capture_output=True, text=True).stdout.strip()
    # Its own needs, torch among them, are met: pip would bring a second torch.
    commands = [[*TORCHFT[1:]], ["--no-deps", TORCHFT[0]]]
    pip = [python, "-m", "pip", "install", "--quiet"]
    done = all(subprocess.run([*pip, *each], check=False).returncode == 0 for each in commands)
    (Path(its) / "torch.pth").write_text(sysconfig.get_path("purelib"))
    return done


def read(path: Path) -> str:
    return path.read_text() if path.exists() else ""


class Run:
    """One training run, and who kills its ranks."""

    def __init__(self, way: str, killed: bool, scratch: Path, options: argparse.Namespace) -> None:
        self.way, self.killed, self.seconds, self.failed = way, killed, 0.0, False
        self.folder = folder = scratch / re.sub(r"\W+", "-", f"{way} {killed}")
        folder.mkdir()
        trainer, work = str(HERE / "survivor.py"), [str(folder), str(options.steps), str(options.seconds)]
        restarts, torchrun = 2 * options.kills, [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        environment = ["-e", "OMP_NUM_THREADS=1", "-e", f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}"]
        if way == "ff run":
            command = [options.ff, "run", "-n", "2", f"--max-restarts={restarts}", *environment, "--"]
            self._command = [*command, sys.executable, trainer, "firefly", *work]
        elif way == "torchft":
            starter = [str(python_of_torchft(scratch)), str(HERE / "replicas.py"), str(restarts)]
            self._command = [*starter, trainer, "torchft", *work]
        else:
            self._command = [*torchrun, "--nproc-per-node=2", f"--max-restarts={restarts}", trainer, "dcp", *work]
        # The same for all ways.
        draw = random.Random(options.seed)
        steps = draw.sample(range(options.steps // 10, options.steps - options.steps // 10), options.kills)
        self._kills = [(step, draw.randrange(2)) for step in sorted(steps)] if killed else []

    def starts(self) -> int:
        return len(read(self.folder / "starts").splitlines())

    def go(self) -> None:
        began = time.monotonic()
        environment = dict(os.environ)
        if self.way == "torchrun and DCP":
            # Without this, ranks that torchrun starts again find the addresses of those before in its store, and gloo
            # fails. torchft needs that store.
            environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with open(self.folder / "log", "w") as log:
            program = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
            for number, (step, rank) in enumerate(self._kills):
                # A rank that is killed again must have come back.
                while program.poll() is None and (self.starts() <= number or int(read(self.folder / "step")) < step):
                    time.sleep(0.02)
                if program.poll() is None:
                    # It is the one that has just done that step.
                    os.kill(int(read(self.folder / f"pid.{rank}")), signal.SIGKILL)
            code = program.wait()
        self.seconds = time.monotonic() - began
        self.failed = code != 0
        if self.failed:
            print(f"{self.way} failed:\n{read(self.folder / 'log')[-3000:]}", file=sys.stderr)


def start(ff: str, scale: float) -> None:
    """A cluster with a node for each rank. An attempt counts as stable after 10 minutes of real steps."""
    subprocess.run([ff, "up", "--port-base", "0", "--agents", "4"], check=True, stdout=subprocess.DEVNULL)
    configuration = Path(os.environ["FIREFLY_STATE"]) / "conf" / "scheduler.toml"
    text = configuration.read_text()
    policy = f"[scheduler.policy]\nstable_after_ms = {int(600_000 * scale)}\n"
    text = text.replace("[scheduler.policy]\n", policy) if "[scheduler.policy]" in text else f"{text}\n{policy}"
    configuration.write_text(text)
    subprocess.run([ff, "job", "policy", "--reload"], check=True, stdout=subprocess.DEVNULL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True)
    parser.add_argument("--steps", type=int, default=3000)
    parser.add_argument("--seconds", type=float, default=0.2, help="duration of a step's simulated computation")
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        os.environ["FIREFLY_STATE"] = str(scratch / "state")
        ways = [way for way in options.ways if way != "torchft" or install_torchft(scratch)]
        runs = [Run(way, killed, scratch, options) for way in ways for killed in (False, True)]
        try:
            start(options.ff, options.seconds / 10)
            threads = [threading.Thread(target=run.go) for run in runs]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            subprocess.run([options.ff, "down"], check=False, stdout=subprocess.DEVNULL)
        result, rows = {}, []
        for usual, killed in zip(runs[::2], runs[1::2]):
            if usual.failed or killed.failed:
                continue
            same = read(usual.folder / "digest") == read(killed.folder / "digest")
            # Only torchft leaves some out: other ways have no step without all ranks.
            batches = read(killed.folder / "batches")
            trained = f"{float(batches) / options.steps:.1%}" if batches else "all"
            result[usual.way] = {"s": usual.seconds, "killed_s": killed.seconds, "same_bits": same, "trained": trained}
            ratio = f"{killed.seconds / usual.seconds:.3f}"
            times = f"{usual.seconds:.1f}", f"{killed.seconds:.1f}"
            rows.append([usual.way, *times, ratio, killed.starts() - 1, trained, "yes" if same else "no"])
    title = f"{options.steps} steps of {options.seconds} s, on two ranks, with {options.kills} kills"
    head = ["", "s", "s with kills", "ratio (target 1.05)", "restarts", "samples trained on", "bitwise identical"]
    table(title, head, rows)
    write(options.json, {"steps": options.steps, "step_s": options.seconds, "kills": options.kills, "ways": result})


if __name__ == "__main__":
    main()
