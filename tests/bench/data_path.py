"""The measured targets of the data path: fs3 beside the local disk, and all-reduce beside Gloo, interleaved.

    data_path.py --ff FF [--rows ROW...] [--dir DIR] [--rounds 3] [--mib 1024] [--seconds 2] [--json FILE]

ring        random reads through a ring beside fio, over shared memory and over TCP
ring-array  the same for 4 KiB, with one Python call for each batch, and with two batches in flight
map-cache   the same for 4 KiB, when the servers' map caches cover 1 % of the data
load        cold loads of model weights
all-reduce  16 and 64 MiB on four ranks

The floor of a row is the same work without fs3: null_fs.c for a mount, null_ring.c on the local disk for a ring, and one
copy of each tensor for an all-reduce. "Ours" is the share of the time above the floor. A "null server" row shows
null_ring.c without the disk.

The script starts a cluster with two replicas on the disk of DIR, and removes it afterwards. It needs root, fio,
libfuse3, liburing, and a Python with the firefly package of the same build. The defaults take about seven minutes.
"""

import argparse
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import cached_property, partial
from pathlib import Path

from common import drop_caches, on_ranks, spread, table, text, write
from everyday import Sample, machine_cpu_seconds, run
from floor import null_mount

KIB, MIB = 1 << 10, 1 << 20
STORAGE_SERVERS, REPLICAS = 3, 2
MAP_BYTES_PER_MIB = 1300
"""The cache memory for the map of one MiB of stored data."""

RING_LOADS = [(4 * KIB, 256, 0.8, 1.6), (64 * KIB, 128, 0.9, 2.0), (MIB, 16, 1.0, 1.3)]
"""The size of a read, the reads in flight, the minimum rate and the maximum CPU time, both relative to fio."""
MIN_COLD_MAP_RATE = 0.45
MIN_ALL_REDUCE_SPEED = 3.0


@dataclass
class Row:
    work: str
    unit: str
    baseline: Sequence[float]
    firefly: Sequence[float]
    minimum: float | None = None
    maximum: float | None = None
    floor: Sequence[float] = ()

    def ratio(self, values: Sequence[float] = ()) -> dict:
        return spread([ours / theirs for ours, theirs in zip(values or self.firefly, self.baseline, strict=True)])

    def own_share(self) -> float:
        """The share of Firefly's time that the floor does not need."""
        ours, floor = self.ratio()["median"], self.ratio(self.floor)["median"]
        return max(0.0, 1 - (ours / floor if self.unit.endswith("/s") else floor / ours))

    def cells(self) -> list[str]:
        ratio, target, result = self.ratio(), "", ""
        if self.minimum is not None:
            target, result = f">= {self.minimum:g}", "met" if ratio["median"] >= self.minimum else "MISSED"
        if self.maximum is not None:
            target, result = f"<= {self.maximum:g}", "met" if ratio["median"] <= self.maximum else "MISSED"
        medians = map(statistics.median, (self.baseline, self.firefly))
        values = [f"{value:,.0f}" if value >= 100 else f"{value:.3g}" for value in medians]
        floor = [text(self.ratio(self.floor)), f"{self.own_share():.0%}"] if self.floor else ["", ""]
        return [self.work, self.unit, *values, text(ratio), *floor, target, result]


class Testbed:
    """A cluster, its mounts and the test files. Each is created when a row first needs it."""

    def __init__(self, options: argparse.Namespace, work: Path, cleanup: ExitStack) -> None:
        self.options, self._work, self._cleanup = options, work, cleanup
        self.local = work / "local"
        self.local.mkdir()

    def ff(self, *words: object, **environment: str) -> None:
        inherited = {name: value for name, value in os.environ.items() if name != "FIREFLY_TRANSPORT"}
        run(self.options.ff, "--state", self._work / "state", *words, env={**inherited, **environment})

    def _mount(self, name: str, transport: str) -> Path:
        self.ff("fs", "mount", self._work / name, FIREFLY_TRANSPORT=transport)
        self._cleanup.callback(self.ff, "fs", "umount", self._work / name)
        return self._work / name

    @cached_property
    def mount(self) -> Path:
        self._cleanup.callback(self.ff, "down")
        self.ff("up", "--port-base", 0, "--storage-servers", STORAGE_SERVERS, "--replication", REPLICAS)
        return self._mount("mount", "auto")

    @cached_property
    def places(self) -> dict[str, Path]:
        """The local disk, fs3, and a FUSE mount whose server does nothing."""
        null = self._cleanup.enter_context(null_mount(self._work, self.mount))
        return {"local": self.local, "fs3": self.mount, "floor": null}

    @cached_property
    def data_files(self) -> dict[str, Path]:
        """One file on the local disk, one in fs3 through both transports, and the two of null_ring.c."""
        for directory in self.local, self.mount:
            with open(directory / "data", "wb") as file:
                file.writelines(os.urandom(MIB) for _ in range(self.options.mib))
                file.flush()
                os.fsync(file.fileno())
        places = {"fio": self.local, "shared memory": self.mount, "TCP": self._mount("tcp", "tcp")}
        files = {name: directory / "data" for name, directory in places.items()}
        for name, source in ("floor", str(files["fio"])), ("null server", ""):
            files[name] = self.places["floor"] / name
            files[name].write_text(source)
        return files

    def restart_with_map_cache(self, size: int) -> None:
        for config in (self._work / "state" / "conf").glob("storage-*.toml"):
            config.write_text(config.read_text().replace("[storage]\n", f'[storage]\nmap_cache = "{size}"\n'))
        self.ff("up", "--restart")
        self.ff("status", "--wait")


def alternating(names: Sequence[str], rounds: int) -> Iterator[str]:
    """Every other round is reversed, so that a drift of the machine affects all alike."""
    for number in range(rounds):
        yield from reversed(names) if number % 2 else names


def fio_reads(file: Path, size: int, depth: int, seconds: float) -> Sample:
    command = ["fio", "--name=bench", f"--filename={file}", "--readonly", "--rw=randread", "--direct=1"]
    command += ["--ioengine=io_uring", f"--bs={size}", f"--iodepth={depth}", "--time_based"]
    command += [f"--runtime={seconds * 1000:.0f}ms", "--output-format=json"]
    cpu = machine_cpu_seconds()
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    cpu = machine_cpu_seconds() - cpu
    reads = json.loads(output[output.index("{") :])["jobs"][0]["read"]
    return Sample(reads["runtime"] / 1000, cpu, reads["total_ios"])


def ring_reads(file: Path, mib: int, size: int, depth: int, seconds: float, as_array: bool = False) -> Sample:
    """Submits a batch and waits for all of it, as a data loader does."""
    import numpy as np
    from firefly.ring import Ring

    blocks, reads, generator = mib * MIB // size, 0, np.random.default_rng()
    with file.open("rb") as opened:
        ring = Ring(opened, entries=depth, size=depth * size)
        handle, cpu, began = ring.add(opened), machine_cpu_seconds(), time.perf_counter()
        while (elapsed := time.perf_counter() - began) < seconds:
            if as_array:
                results = ring.read_many(handle, generator.integers(blocks, size=depth) * size, size).tolist()
            else:
                for slot, block in enumerate(random.choices(range(blocks), k=depth)):
                    ring.read(handle, block * size, slot * size, size)
                results = [result for _, result in ring.wait()]
            if results != [size] * depth:
                raise RuntimeError(f"reads of {size} bytes from {file} returned {set(results)}")
            reads += depth
        cpu = machine_cpu_seconds() - cpu
        ring.close()
    return Sample(elapsed, cpu, reads)


def array_reads(file: Path, mib: int, size: int, depth: int, seconds: float, batches: int) -> Sample:
    """Each batch in flight has a thread and a ring, as a loader's prefetch would. Together they have `depth` reads."""
    read = partial(ring_reads, file, mib, size, depth // batches, seconds, as_array=True)
    with ThreadPoolExecutor(batches) as threads:
        samples = list(threads.map(lambda _: read(), range(batches)))
    elapsed, reads = max(each.seconds for each in samples), sum(each.operations for each in samples)
    # Each sample has the CPU time of the whole machine.
    return Sample(elapsed, max(each.cpu_seconds for each in samples), reads)


def compare_reads(
    bed: Testbed,
    work: str,
    size: int,
    depth: int,
    min_rate: float,
    max_cpu: float | None,
    read: Callable[..., Sample] = ring_reads,
) -> Iterator[Row]:
    rates: dict[str, list[float]] = defaultdict(list)
    costs: dict[str, list[float]] = defaultdict(list)
    files = bed.data_files
    readers = {name: partial(read, file, bed.options.mib) for name, file in files.items()}
    readers["fio"] = partial(fio_reads, files["fio"])
    for name in alternating(list(readers), bed.options.rounds):
        sample = readers[name](size, depth, bed.options.seconds)
        rates[name].append(sample.operations / sample.seconds)
        costs[name].append(sample.cpu_seconds / sample.operations * 1e6)
    # The targets apply to the default transport. TCP adds two copies in the kernel.
    for name, minimum, maximum in ("shared memory", min_rate, max_cpu), ("TCP", None, None):
        yield Row(f"{work}, {name}: rate", "reads/s", rates["fio"], rates[name], minimum, None, rates["floor"])
        yield Row(f"{work}, {name}: CPU time", "us/read", costs["fio"], costs[name], None, maximum, costs["floor"])
    yield Row(f"{work}, null server: rate", "reads/s", rates["fio"], rates["null server"])
    yield Row(f"{work}, null server: CPU time", "us/read", costs["fio"], costs["null server"])


def ring_rows(bed: Testbed) -> Iterator[Row]:
    for size, depth, min_rate, max_cpu in RING_LOADS:
        yield from compare_reads(bed, f"ring, {size // KIB:,} KiB", size, depth, min_rate, max_cpu)


def ring_array_rows(bed: Testbed) -> Iterator[Row]:
    size, depth, min_rate, max_cpu = RING_LOADS[0]
    for work, batches in ("read_many", 1), ("two batches", 2):
        read = partial(array_reads, batches=batches)
        yield from compare_reads(bed, f"ring, 4 KiB, {work}", size, batches * depth, min_rate, max_cpu, read)


def map_cache_rows(bed: Testbed) -> Iterator[Row]:
    stored_mib = bed.data_files["TCP"].stat().st_size // MIB * REPLICAS / STORAGE_SERVERS
    bed.restart_with_map_cache(round(stored_mib * MAP_BYTES_PER_MIB / 100))
    size, depth, *_ = RING_LOADS[0]
    # The mounts reconnect during their first reads.
    for name in "shared memory", "TCP":
        ring_reads(bed.data_files[name], bed.options.mib, size, depth, bed.options.seconds / 2)
    yield from compare_reads(bed, "ring, 4 KiB, 1 % map cache", size, depth, MIN_COLD_MAP_RATE, None)


def load_rows(bed: Testbed) -> Iterator[Row]:
    from checkpoint import LOAD_TARGETS, cold_load_seconds

    for loader, seconds in cold_load_seconds(bed.places, bed.options.mib, bed.options.rounds).items():
        maximum = LOAD_TARGETS[loader]
        yield Row(f"cold load, {loader}", "s", seconds["local"], seconds["fs3"], None, maximum, seconds["floor"])


def all_reduce_rows(bed: Testbed) -> Iterator[Row]:
    import reduce

    # A round takes only a fraction of a second, so more of them are cheap.
    samples, _ = on_ranks(4, reduce.rank_main, "large", 2 * bed.options.rounds + 1)
    for dtype, size in dict.fromkeys(key[:2] for key in samples):
        gloo, ours, copy = (
            [size / seconds / 1e9 for seconds, _ in samples[dtype, size, by]] for by in ("gloo", "ffreduce", "copy")
        )
        yield Row(f"all-reduce, {size // MIB} MiB, 4 ranks", "GB/s", gloo, ours, MIN_ALL_REDUCE_SPEED, floor=copy)


# In the order of execution. All-reduce needs no cluster, and the small map cache would slow down later rows.
GROUPS: Mapping[str, Callable[[Testbed], Iterator[Row]]] = {
    "all-reduce": all_reduce_rows,
    "ring": ring_rows,
    "ring-array": ring_array_rows,
    "load": load_rows,
    "map-cache": map_cache_rows,
}
TABLE_ORDER = ["ring", "ring-array", "map-cache", "load", "all-reduce"]


def measure(bed: Testbed) -> tuple[list[Row], list[str]]:
    """Returns the rows, and the groups that failed. A failure does not discard the other results."""
    rows: dict[str, list[Row]] = defaultdict(list)
    failed = []
    for group in (group for group in GROUPS if group in bed.options.rows):
        began = time.monotonic()
        try:
            rows[group].extend(GROUPS[group](bed))
        except (Exception, SystemExit):  # noqa: BLE001
            traceback.print_exc()
            failed.append(group)
        print(f"{group}: {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
    return [row for group in TABLE_ORDER for row in rows[group]], failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True, type=Path)
    parser.add_argument("--rows", nargs="+", choices=TABLE_ORDER, default=TABLE_ORDER, metavar="ROW")
    parser.add_argument("--dir", type=Path, default=Path("."), help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mib", type=int, default=1024, help="size of the ring's file and of the weights")
    parser.add_argument("--seconds", type=float, default=2, help="duration of one sample of reads")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if not drop_caches():
        raise SystemExit("cannot drop the caches: run this as root")
    # The cluster's processes are detached, so `timeout` must also reach the clean-up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A process pool ends its workers with that signal.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    with tempfile.TemporaryDirectory(prefix="data-path.", dir=options.dir) as work, ExitStack() as cleanup:
        rows, failed = measure(Testbed(options, Path(work).resolve(), cleanup))
        title = f"Measured: medians of {options.rounds} interleaved rounds, beside fio, the local disk or Gloo"
        head = ["work", "unit", "baseline", "Firefly", "ratio", "floor", "ours", "target", ""]
        table(title, head, [row.cells() for row in rows])
        figures = [{**asdict(row), "ratio": row.ratio()} for row in rows]
        write(options.json, {"bench": "data_path", "figures": figures, "failed": failed})
    if failed:
        raise SystemExit(f"not measured: {', '.join(failed)}; see the errors above")


if __name__ == "__main__":
    main()
