"""A FUSE mount whose server does nothing. Its times are the floor of fs3's."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def read_ahead_setting(mount: Path) -> Path:
    device = mount.stat().st_dev
    return Path(f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}/read_ahead_kb")


@contextmanager
def null_mount(work: Path, fs3: Path) -> Iterator[Path]:
    """Mounts it below `work`, with the kernel's read-ahead of `fs3`."""
    program, mount = work / "null_fs", work / "null"
    sources = [Path(__file__).with_name(name) for name in ("null_fs.c", "null_ring.c")]
    compiler = ["cc", "-O2", "-pthread", "-I/usr/include/fuse3"]
    subprocess.run([*compiler, "-o", program, *sources, "-lfuse3", "-luring"], check=True)
    mount.mkdir(exist_ok=True)
    subprocess.run([program, mount], check=True)
    try:
        read_ahead_setting(mount).write_text(read_ahead_setting(fs3).read_text())
        yield mount
    finally:
        subprocess.run(["umount", mount], check=True)
