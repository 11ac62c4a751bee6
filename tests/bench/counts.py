"""The requests and bytes that a mount needs for loaders and small operations. They hardly depend on the machine.

    counts.py --ff FF --directory DIR [--only operations|loaders|epochs] [--files 130000 1300000] [--json FILE]

It mounts the cluster of FIREFLY_STATE below DIR. Run it as root, with the Python of `deploy/setup.sh loaders`.
"""

import argparse
import json
import os
import random
import subprocess
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from common import PAUSE_SECONDS, table, write

SAMPLE_BYTES, SAMPLES, SAMPLES_PER_SECOND = 110_000, 800, 40
OPERATIONS = 500
FILES_PER_CLASS = 1300
# After this time, files that one mount has changed get leases for the others.
QUIET_SECONDS = 5

Row = dict[str, object]


def metrics(process: str) -> dict[str, float]:
    (discovery,) = Path(os.environ["FIREFLY_STATE"], "run/metrics").glob(f"{process}*.json")
    address = json.loads(discovery.read_text())[0]["targets"][0]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics") as reply:
        lines = (line.rsplit(" ", 1) for line in reply.read().decode().splitlines() if not line.startswith("#"))
        return {name.split("{")[0]: float(value) for name, value in lines}


class Bench:
    def __init__(self, ff: Path, directory: Path) -> None:
        self.ff, self.mount = ff, directory / "counted"

    @contextmanager
    def new_mount(self, *options: str) -> Iterator[None]:
        known = set(Path(os.environ["FIREFLY_STATE"]).glob("run/metrics/mount-*.json"))
        subprocess.run([self.ff, "fs", "mount", *options, self.mount], check=True, stdout=subprocess.DEVNULL)
        try:
            (discovery,) = set(Path(os.environ["FIREFLY_STATE"]).glob("run/metrics/mount-*.json")) - known
            self.pid = discovery.stem.removeprefix("mount-")
            time.sleep(QUIET_SECONDS)
            yield
        finally:
            subprocess.run([self.ff, "fs", "umount", self.mount], check=True, stdout=subprocess.DEVNULL)

    def counters(self) -> Counter[str]:
        stats, server = json.loads(os.getxattr(self.mount, "user.firefly.stats")), metrics("meta")
        threads = (path.read_text() for path in Path("/proc", self.pid).glob("task/*/status"))
        counts = Counter({f"FUSE {each['operation']}": sum(each["counts"]) for each in stats["operations"]})
        counts.update({name: stats[name] for name in ("bytes_read", "reads", "writes", "meta_calls")})
        counts["wakeups"] = sum(int(status.split("\nvoluntary_ctxt_switches:")[1].split()[0]) for status in threads)
        counts["commits"] = int(server["firefly_store_commits_total"])
        counts["syncs"] = int(server["firefly_store_sync_duration_seconds_count"])
        return counts

    def count(self, work: Callable[[Any], object], items: Iterable[Any]) -> Counter[str]:
        before = self.counters()
        for item in items:
            work(item)
        return self.counters() - before

    def operations(self) -> Iterator[Row]:
        top, sample = self.mount / "operations", os.urandom(SAMPLE_BYTES)

        def use(name: str, flags: int, data: bytes = b"") -> None:
            descriptor = os.open(top / name, flags, 0o644)
            if data:
                os.write(descriptor, data)
            os.close(descriptor)

        with self.new_mount():
            top.mkdir()
            (top / "large").write_bytes(sample * 300)
            large, create = os.open(top / "large", os.O_RDONLY | os.O_DIRECT), os.O_WRONLY | os.O_CREAT
            works: dict[str, Callable[[int], object]] = {
                "open and close": lambda _: use("large", os.O_RDONLY),
                "empty create": lambda nth: use(f"empty-{nth}", create),
                "file of 110 KB": lambda nth: use(f"image-{nth}", create, sample),
                "open, append and close": lambda _: use("log", create | os.O_APPEND, b"1 1.2345\n"),
                "random 4 KiB read": lambda _: os.pread(large, 4096, random.randrange(8000) * 4096),
            }
            for name, work in works.items():
                time.sleep(PAUSE_SECONDS)
                each = {key: round(total / OPERATIONS, 1) for key, total in self.count(work, range(OPERATIONS)).items()}
                requests = ", ".join(f"{n:g} {key[5:]}" for key, n in each.items() if key.startswith("FUSE") and n)
                others = {
                    key: each.get(key, 0) for key in ("wakeups", "meta_calls", "commits", "syncs", "reads", "writes")
                }
                yield {"work": name, **others, "FUSE requests": requests}
            os.close(large)

    def loaders(self) -> Iterator[Row]:
        import streaming  # type: ignore[import-not-found]
        import webdataset  # type: ignore[import-not-found]
        from torch.utils.data import DataLoader

        top, shard_bytes = self.mount / "loaders", SAMPLE_BYTES * SAMPLES // 4
        with self.new_mount():
            (top / "tar").mkdir(parents=True)
            with (
                webdataset.ShardWriter(f"{top}/tar/%d.tar", maxcount=SAMPLES // 4, verbose=0) as tar,
                streaming.MDSWriter(out=f"{top}/mds", columns={"bin": "bytes"}, size_limit=shard_bytes) as mds,
            ):
                for nth in range(SAMPLES):
                    tar.write({"__key__": str(nth), "bin": os.urandom(SAMPLE_BYTES)})
                    mds.write({"bin": os.urandom(SAMPLE_BYTES)})
        loaders: dict[str, Callable[[], Any]] = {
            "WebDataset": lambda: webdataset.WebDataset(f"{top}/tar/{{0..3}}.tar", shardshuffle=4),
            "Streaming, shuffled": lambda: streaming.StreamingDataset(local=f"{top}/mds", shuffle=True, batch_size=1),
        }
        for name, open_dataset in loaders.items():
            with self.new_mount():
                samples = DataLoader(open_dataset(), batch_size=None, num_workers=2)
                fetched = self.count(lambda _: time.sleep(1 / SAMPLES_PER_SECOND), samples)["bytes_read"]
                yield {
                    "loader": name,
                    "bytes fetched per byte (target: 1.2)": round(fetched / SAMPLES / SAMPLE_BYTES, 2),
                }

    def epochs(self, sizes: list[int]) -> Iterator[Row]:
        """The files are empty, because ImageNet's data come from the storage servers."""
        top = self.mount / "epochs"
        for files in sizes:
            first, classes = top / str(files) / "0", files // FILES_PER_CLASS
            with self.new_mount("--relaxed-close"):
                first.mkdir(parents=True)
                for nth in range(FILES_PER_CLASS):
                    os.mknod(first / f"n01440764_{nth}.JPEG")
                for nth in range(1, classes):
                    paths = (f"/epochs/{files}/{name}" for name in (0, nth))
                    subprocess.run([self.ff, "fs", "clone", *paths], check=True, stdout=subprocess.DEVNULL)
            with self.new_mount():
                # As torchvision's ImageFolder does. It counts towards the first epoch.
                images = [f"{folder}/{name}" for folder, _, names in os.walk(first.parent) for name in names]
                row: Row = {"files": len(images)}
                requests = 0
                for epoch in ("first epoch (target: 0.05)", "second (0.01)"):
                    random.shuffle(images)
                    for image in images:
                        os.close(os.open(image, os.O_RDONLY))
                    before, requests = requests, self.counters()["meta_calls"]
                    row[epoch] = round((requests - before) / len(images), 4)
                for name, process in {"mount, MiB": f"mount-{self.pid}", "server, MiB": "meta"}.items():
                    row[name] = int(metrics(process)["process_resident_memory_bytes"]) >> 20
                yield row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ff", required=True, type=Path)
    parser.add_argument("--directory", required=True, type=Path)
    parser.add_argument("--only", choices=["operations", "loaders", "epochs"])
    parser.add_argument("--files", type=int, nargs="+", default=[130_000, 1_300_000])
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    bench, figures = Bench(options.ff, options.directory.resolve()), {}
    for name, title, rows in [
        (
            "operations",
            "Per operation: wake-ups of the mount's threads, metadata work, and calls to storage",
            bench.operations(),
        ),
        ("loaders", f"A cold epoch at {SAMPLES_PER_SECOND} samples per second", bench.loaders()),
        ("epochs", "Metadata requests per file in shuffled epochs, and resident memory", bench.epochs(options.files)),
    ]:
        if options.only in (None, name):
            figures[name] = list(rows)
            table(title, list(figures[name][0]), [list(row.values()) for row in figures[name]])
    write(options.json, {"bench": "counts", "figures": figures})


if __name__ == "__main__":
    main()
