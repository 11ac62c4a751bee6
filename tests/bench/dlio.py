"""DLIO as a Firefly job, on mounts and on the local disk, interleaved and with cold caches.

    dlio.py --ff FF --local DIR NAME=MOUNT... [--rounds 3] [--workloads NAME...] [--json FILE]

Run it as root, with the Python of `deploy/setup.sh loaders`. The workloads are scaled down to two cores, so the figures
are not MLPerf results. The floor is null_fs.c, with the read-ahead of the first mount.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from common import PAUSE_SECONDS, drop_caches, spread, table, text, write
from floor import null_mount

# DLIO's own workload, and what differs from it. Each emulates one accelerator, with the original sample sizes.
WORKLOADS = {
    "unet3d": ("unet3d_v100", "dataset.num_files_train=24 workflow.checkpoint=False"),
    "resnet50": ("resnet50_a100", "dataset.num_files_train=12"),
    "checkpoint": (
        "unet3d_v100",
        "dataset.num_files_train=8 dataset.record_length=4096 dataset.record_length_stdev=0 checkpoint.checkpoint_after_epoch=1",
    ),
}


def run_job(ff: Path, workload: str, directory: Path, output: Path, extra: str = "") -> None:
    base, changes = WORKLOADS[workload]
    settings = [*changes.split(), *extra.split(), "train.epochs=1", f"output.folder={output}"]
    settings += [f"dataset.data_folder={directory}/data", f"checkpoint.checkpoint_folder={directory}/checkpoints"]
    command = [
        str(ff),
        "run",
        f"--env=PATH={output}:{os.environ['PATH']}",
        "--",
        sys.executable,
        "-m",
        "dlio_benchmark.main",
    ]
    command += [f"workload={base}", *(f"++workload.{setting}" for setting in settings)]
    job = subprocess.run(command, cwd=output, capture_output=True, text=True, check=False)
    if job.returncode:
        sys.exit(f"DLIO's {workload} failed in {directory}:\n{job.stdout}{job.stderr}")


def rate(workload: str, directory: Path, output: Path) -> float:
    """Samples per second, or a checkpoint's MB per second until it is durable."""
    if workload != "checkpoint":
        return float(
            json.loads((output / "summary.json").read_text())["metric"]["train_throughput_mean_samples_per_second"]
        )
    # DLIO only closes its files, which leaves them in the page cache on all but fs3.
    began = time.perf_counter()
    os.sync()
    seconds = time.perf_counter() - began
    seconds += float(json.loads((output / "per_epoch_stats.json").read_text())["1"]["ckpt1"]["duration"])
    size = sum(file.stat().st_size for file in (directory / "checkpoints").iterdir())
    shutil.rmtree(directory / "checkpoints")
    return size / 1e6 / seconds


def measure(ff: Path, workload: str, places: dict[str, Path], rounds: int, output: Path) -> dict[str, list[float]]:
    local, *mounts = places.values()
    run_job(ff, workload, local, output, "workflow.generate_data=True workflow.train=False")
    for mount in mounts:
        shutil.copytree(local / "data", mount / "data")
    rates: dict[str, list[float]] = {name: [] for name in places}
    for number in range(rounds):
        for name in list(places) if number % 2 == 0 else reversed(places):
            time.sleep(PAUSE_SECONDS)
            drop_caches()
            run_job(ff, workload, places[name], output)
            rates[name].append(rate(workload, places[name], output))
    for place in places.values():
        shutil.rmtree(place)
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mounts", nargs="+", metavar="NAME=MOUNT")
    parser.add_argument("--ff", required=True, type=Path)
    parser.add_argument("--local", required=True, type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if not drop_caches():
        sys.exit("cannot drop the caches: run this as root")
    local = options.local.resolve()
    mounts = {name: Path(path).resolve() for name, path in (mount.split("=", 1) for mount in options.mounts)}
    figures, rows = {}, []
    with tempfile.TemporaryDirectory(dir=local) as output, null_mount(local, next(iter(mounts.values()))) as floor:
        mounts["floor"] = floor
        places = {name: path / f"dlio-{os.getpid()}" for name, path in {"local": local, **mounts}.items()}
        # The generator calls this tool of DALI for an index that only DALI reads.
        Path(output, "tfrecord2idx").symlink_to("/bin/true")
        for workload in options.workloads:
            rates = figures[workload] = measure(options.ff.resolve(), workload, places, options.rounds, Path(output))
            ratios = ([own / disk for own, disk in zip(rates[name], rates["local"], strict=True)] for name in mounts)
            rows.append([workload, text(spread(rates["local"]), 1), *(text(spread(each)) for each in ratios)])
    table(
        "DLIO's rate relative to the local disk (target: 0.9)",
        ["workload", "local, samples or MB per s", *mounts],
        rows,
    )
    write(options.json, {"bench": "dlio", "figures": figures})


if __name__ == "__main__":
    main()
