"""Random 10 KiB samples from a mount: firefly.data's packed records against one pread per sample, interleaved.

    records.py --mount DIR [--mib 512] [--rounds 9] [--json FILE]

Both read the same file in batches of 256 distinct samples, after the caches were dropped. The baseline knows the
sample offsets in advance, and verifies no checksums. checkpoint.py measures cold loads of weights.
"""

import argparse
import os
import random
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from common import drop_caches, spread, table, text, write
from firefly.data import Records, write_records

SAMPLE = 10 << 10
BATCH = 256
BATCHES = 8
DATA = 4096
"""Where the first sample begins: docs/formats.md."""


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--mount", type=Path, required=True)
    arguments.add_argument("--mib", type=int, default=512)
    arguments.add_argument("--rounds", type=int, default=9)
    arguments.add_argument("--json", type=Path)
    options = arguments.parse_args()
    path = options.mount / "bench.records"
    number = (options.mib << 20) // SAMPLE

    def packed(cache: bool) -> Callable[[list[int]], object]:
        return Records(path, cache=cache).__getitems__

    def prefetching() -> Callable[[list[int]], object]:
        """Starts each batch, and then completes the previous one, as `Batches` does."""
        records, started = Records(path, cache=False), []

        def read(batch: list[int]) -> None:
            records.prefetch(batch)
            started.append(batch)
            if len(started) > 1:
                records.__getitems__(started[-2])
            if len(started) == BATCHES:
                records.__getitems__(batch)

        return read

    def one_by_one() -> Callable[[list[int]], object]:
        file = os.open(path, os.O_RDONLY)
        return lambda batch: [os.pread(file, SAMPLE, DATA + SAMPLE * index) for index in batch]

    methods: dict[str, Callable[[], Callable[[list[int]], object]]] = {
        "pread": one_by_one,
        "firefly.data": partial(packed, cache=False),
        "the same, two batches in flight": prefetching,
        "the same, cache=True": partial(packed, cache=True),
    }
    took: dict[str, list[float]] = {name: [] for name in methods}
    path.unlink(missing_ok=True)
    write_records(path, (os.urandom(SAMPLE) for _ in range(number)))
    try:
        for turn in range(options.rounds):
            for name in list(methods) if turn % 2 == 0 else reversed(list(methods)):
                order = random.sample(range(number), BATCH * BATCHES)
                dropped = drop_caches()
                read = methods[name]()
                began = time.perf_counter()
                for batch in range(0, len(order), BATCH):
                    read(order[batch : batch + BATCH])
                took[name].append((time.perf_counter() - began) / len(order) * 1e6)
    finally:
        path.unlink()
    ratios = {
        name: [peer / ours for peer, ours in zip(took["pread"], took[name], strict=True)] for name in list(methods)[1:]
    }
    table(
        f"random samples of 10 KiB, batches of {BATCH}, caches {'dropped' if dropped else 'NOT dropped: not root'}",
        ["", "us per sample", "times faster (target 4)"],
        [[name, text(spread(took[name]), 0), text(spread(ratios[name])) if name in ratios else ""] for name in methods],
    )
    write(options.json, {"bench": "records", "us_per_sample": took, "ratios": ratios})


if __name__ == "__main__":
    main()
