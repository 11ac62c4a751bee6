"""Step times of the reference trainers relative to Gloo, and their exposed communication time.

    trainers.py [--ranks 2 4] [--steps 100] [--rounds 3] [--json FILE]

Each run is a separate torchrun, and the backends are interleaved. The compute baseline is one independent process per
rank, each with its share of the batch. Step time beyond that baseline is exposed communication.
"""

import argparse
import math
import os
import re
import statistics
import subprocess
import sys
from pathlib import Path

from common import spread, table, text, write

TRAINERS = ("digits", "gpt", "moe")
BATCH = 32


def step(output: str) -> float:
    """Seconds per step, parsed from the trainer's final output."""
    found = re.search(r"steps, ([\d.]+) per second", output)
    if found is None:
        sys.exit(f"a trainer did not finish:\n{output[-2000:]}")
    return 1 / float(found[1])


def together(trainer: str, backend: str, ranks: int, steps: int) -> float:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    command += ["-m", f"firefly.examples.{trainer}", "--backend", backend]
    command += ["--steps", str(steps), "--batch", str(BATCH)]
    return step(subprocess.run(command, capture_output=True, text=True, check=False).stdout)


def apart(trainer: str, ranks: int, steps: int) -> float:
    """The step time of independent processes, without communication."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=1"]
    command += ["-m", f"firefly.examples.{trainer}", "--steps", str(steps), "--batch", str(BATCH // ranks)]
    runs = [subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) for _ in range(ranks)]
    return statistics.mean(step(run.communicate()[0]) for run in runs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    rows, ratios, result = [], [], {}
    for trainer in TRAINERS:
        for ranks in options.ranks:
            gloo, firefly, alone = [], [], []
            for _ in range(options.rounds):
                gloo.append(together(trainer, "gloo", ranks, options.steps))
                firefly.append(together(trainer, "ffreduce", ranks, options.steps))
                if trainer == "gpt":
                    alone.append(apart(trainer, ranks, options.steps))
            ratio = spread([ours / theirs for ours, theirs in zip(firefly, gloo, strict=True)])
            ratios.append(ratio["median"])
            exposed = ""
            if alone:
                compute = statistics.median(alone)
                ours, theirs = statistics.median(firefly) - compute, statistics.median(gloo) - compute
                exposed = f"{max(ours, 0) / theirs:.2f}" if theirs > 0 else "gloo exposes none"
            times = [f"{1000 * statistics.median(each):.1f}" for each in (gloo, firefly)]
            rows.append([trainer, ranks, *times, text(ratio), exposed])
            result[f"{trainer} {ranks}"] = {"gloo_s": gloo, "ffreduce_s": firefly, "alone_s": alone}
    head = ["", "ranks", "gloo, ms", "ffreduce, ms", "ratio (target 1.03)", "exposed / gloo's (target 0.5)"]
    table(f"step time, {options.steps} steps per run", head, rows)
    print(f"\ngeometric mean of the ratios (target 0.8): {math.exp(statistics.mean(map(math.log, ratios))):.2f}")
    write(options.json, result)


if __name__ == "__main__":
    main()
