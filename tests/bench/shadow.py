"""The cost of an in-memory checkpoint after each training step.

    shadow.py [--gb 1] [--seconds 1] [--pairs 50] [--json FILE]

Steps with and without a checkpoint alternate. A step is a sleep that stands for accelerator time, followed by an
optimizer step without gradients, which waits for the copy. Pairs in which other programs used over a tenth of the CPUs
count only if there are no undisturbed pairs.
"""

import argparse
import os
import tempfile
import time
import warnings
from itertools import count
from pathlib import Path

from checkpoint import TICK, cpu_seconds, trainer
from common import spread, table, text, write
from firefly.checkpoint import Checkpoints

Times = tuple[float, float, float, float]
WARM_UP_PAIRS = 5
"""Warm-up pairs, which allocate memory."""


def others() -> float:
    """CPU seconds of all other programs."""
    user, nice, system, _, _, *rest = map(int, Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:])
    return (user + nice + system + sum(rest[:3])) / TICK - cpu_seconds(None)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--gb", type=float, default=1)
    arguments.add_argument("--seconds", type=float, default=1, help="duration of a step's simulated computation")
    arguments.add_argument("--pairs", type=int, default=50)
    arguments.add_argument("--json", type=Path)
    options = arguments.parse_args()
    model, optimizer, gb = trainer(options.gb)
    state = {"model": model, "optimizer": optimizer}
    warnings.simplefilter("error")  # for example, about a lack of shared memory

    def step(number: int, checkpoints: Checkpoints | None) -> Times:
        """Seconds of the whole step, of `follow`, of the optimizer step, and of CPU time."""
        used, began = cpu_seconds(None), time.perf_counter()
        if checkpoints is not None:
            checkpoints.follow(number, state)
        followed = time.perf_counter() - began
        time.sleep(options.seconds)
        computed = time.perf_counter()
        optimizer.step()
        ended = time.perf_counter()
        return ended - began, followed, ended - computed, cpu_seconds(None) - used

    pairs: list[tuple[Times, Times]] = []
    disturbed: list[tuple[Times, Times]] = []
    with tempfile.TemporaryDirectory() as directory:
        os.environ["FIREFLY_SHADOW"] = f"/dev/shm/firefly-bench-{os.getpid()}"
        checkpoints = Checkpoints(directory)
        for number in count(1):
            before, began = others(), time.monotonic()
            pair = step(number, None), step(number, checkpoints)
            quiet = others() - before < 0.1 * (time.monotonic() - began) * (os.cpu_count() or 1)
            if number > WARM_UP_PAIRS:
                (pairs if quiet else disturbed).append(pair)
            if options.pairs in (len(pairs), len(disturbed)):
                break
        checkpoints.save(number, state)
        checkpoints.wait()
    beside = "" if pairs else ", on a busy machine"
    pairs = pairs or disturbed
    ratio = [copied[0] / baseline[0] for baseline, copied in pairs]
    cpu = [(copied[3] - baseline[3]) / gb for baseline, copied in pairs]
    rows = [
        ["step time, relative to no checkpoint", "<= 1.03", text(spread(ratio), 3)],
        ["CPU s per GB", "", text(spread(cpu), 3)],
        ["ms until `follow` returns", "", text(spread([1000 * copied[1] for _, copied in pairs]), 1)],
        ["ms of the optimizer's step", "", text(spread([1000 * copied[2] for _, copied in pairs]), 1)],
    ]
    table(f"{gb:.2f} GB copied after each step of {options.seconds} s, {len(pairs)} pairs{beside}", ["", "target", ""], rows)
    write(
        options.json, {"gb": gb, "step_s": options.seconds, "disturbed": bool(beside), "ratio": ratio, "processor_s_per_gb": cpu}
    )


if __name__ == "__main__":
    main()
