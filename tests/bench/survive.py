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
LAUNCHERS = ("ff run", "torchrun and DCP", "torchft")
# torchft does not import with later releases of these dependencies.
TORCHFT = ("torchft==0.2.0", "opentelemetry-sdk==1.39.1", "opentelemetry-exporter-otlp-proto-http==1.39.1")


def python_of_torchft(scratch: Path) -> Path:
    return scratch / "torchft" / "bin" / "python"


def install_torchft(scratch: Path) -> bool:
    """Installs torchft into a separate environment that shares this one's torch."""
    python = str(python_of_torchft(scratch))
    venv.create(scratch / "torchft", with_pip=True)
    where = [python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    its = subprocess.run(where, check=True, capture_output=True, text=True).stdout.strip()
    # Without --no-deps, pip would install a second torch.
    commands = [[*TORCHFT[1:]], ["--no-deps", TORCHFT[0]]]
    pip = [python, "-m", "pip", "install", "--quiet"]
    done = all(subprocess.run([*pip, *each], check=False).returncode == 0 for each in commands)
    (Path(its) / "torch.pth").write_text(sysconfig.get_path("purelib"))
    return done


def read(path: Path) -> str:
    return path.read_text() if path.exists() else ""


class Run:
    """One training run, with its schedule of kills."""

    def __init__(self, launcher: str, killed: bool, scratch: Path, options: argparse.Namespace) -> None:
        self.launcher, self.killed, self.seconds, self.failed = launcher, killed, 0.0, False
        self.directory = directory = scratch / re.sub(r"\W+", "-", f"{launcher} {killed}")
        directory.mkdir()
        trainer, work = str(HERE / "survivor.py"), [str(directory), str(options.steps), str(options.seconds)]
        restarts, torchrun = 2 * options.kills, [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        environment = ["-e", "OMP_NUM_THREADS=1", "-e", f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}"]
        if launcher == "ff run":
            command = [options.ff, "run", "-n", "2", f"--max-restarts={restarts}", *environment, "--"]
            self._command = [*command, sys.executable, trainer, "firefly", *work]
        elif launcher == "torchft":
            starter = [str(python_of_torchft(scratch)), str(HERE / "replicas.py"), str(restarts)]
            self._command = [*starter, trainer, "torchft", *work]
        else:
            self._command = [*torchrun, "--nproc-per-node=2", f"--max-restarts={restarts}", trainer, "dcp", *work]
        # All launchers get the same kills.
        draw = random.Random(options.seed)
        steps = draw.sample(range(options.steps // 10, options.steps - options.steps // 10), options.kills)
        self._kills = [(step, draw.randrange(2)) for step in sorted(steps)] if killed else []

    def starts(self) -> int:
        return len(read(self.directory / "starts").splitlines())

    def execute(self) -> None:
        began = time.monotonic()
        environment = dict(os.environ)
        if self.launcher == "torchrun and DCP":
            # Without this, restarted ranks find stale addresses in torchrun's store, and Gloo fails. torchft needs that
            # store.
            environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with open(self.directory / "log", "w") as log:
            program = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
            for number, (step, rank) in enumerate(self._kills):
                # Wait for the restart after the previous kill.
                while program.poll() is None and (self.starts() <= number or int(read(self.directory / "step")) < step):
                    time.sleep(0.02)
                if program.poll() is None:
                    # The pid file is current, because this process has just completed the step.
                    os.kill(int(read(self.directory / f"pid.{rank}")), signal.SIGKILL)
            code = program.wait()
        self.seconds = time.monotonic() - began
        self.failed = code != 0
        if self.failed:
            print(f"{self.launcher} failed:\n{read(self.directory / 'log')[-3000:]}", file=sys.stderr)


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
    parser.add_argument("--ways", nargs="+", choices=LAUNCHERS, default=LAUNCHERS)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        os.environ["FIREFLY_STATE"] = str(scratch / "state")
        ways = [launcher for launcher in options.ways if launcher != "torchft" or install_torchft(scratch)]
        runs = [Run(launcher, killed, scratch, options) for launcher in ways for killed in (False, True)]
        try:
            start(options.ff, options.seconds / 10)
            threads = [threading.Thread(target=run.execute) for run in runs]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            subprocess.run([options.ff, "down"], check=False, stdout=subprocess.DEVNULL)
        result, rows = {}, []
        for baseline, killed in zip(runs[::2], runs[1::2]):
            if baseline.failed or killed.failed:
                continue
            same = read(baseline.directory / "digest") == read(killed.directory / "digest")
            # Only torchft skips samples. The others never run a step without all ranks.
            batches = read(killed.directory / "batches")
            trained = f"{float(batches) / options.steps:.1%}" if batches else "all"
            result[baseline.launcher] = {"s": baseline.seconds, "killed_s": killed.seconds, "same_bits": same, "trained": trained}
            ratio = f"{killed.seconds / baseline.seconds:.3f}"
            times = f"{baseline.seconds:.1f}", f"{killed.seconds:.1f}"
            rows.append([baseline.launcher, *times, ratio, killed.starts() - 1, trained, "yes" if same else "no"])
    title = f"{options.steps} steps of {options.seconds} s, on two ranks, with {options.kills} kills"
    head = ["", "s", "s with kills", "ratio (target 1.05)", "restarts", "samples trained on", "bitwise identical"]
    table(title, head, rows)
    write(options.json, {"steps": options.steps, "step_s": options.seconds, "kills": options.kills, "ways": result})


if __name__ == "__main__":
    main()
