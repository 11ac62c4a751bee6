"""Where copies in memory lie: files in /dev/shm, which outlive the processes that write them.

/dev/shm/firefly-UID/            or $FIREFLY_SHADOW, which the agent of a node removes when the job is over
  0f3a52.../                     for each folder of checkpoints
    lock                         held by each rank that writes here
    0/, 1/                       by turns, the copies of the last two steps: files as on disk
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import stat
import time
from pathlib import Path

__all__ = ["Place", "node", "room"]

SHARED = "/dev/shm"
_LEFT_ALONE = 600.0
"""Seconds that what a dead run has left stays for the next one."""


class Place:
    """What a node keeps for one folder of checkpoints."""

    def __init__(self, folder: str) -> None:
        given = os.environ.get("FIREFLY_SHADOW")
        self.root = Path(given or f"{SHARED}/firefly-{os.getuid()}")
        self.path = self.root / hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:24]
        self.of_use = True
        """The next run could go on from what is here."""
        self._sweeps = not given
        self._lock: int | None = None

    def file(self, slot: int, rank: int) -> str:
        return str(self.path / str(slot) / f"{rank}.safetensors")

    def files(self) -> list[tuple[int, str]]:
        """Slot and path of all files."""
        return [(slot, str(file)) for slot in (0, 1) for file in sorted((self.path / str(slot)).glob("*.safetensors"))]

    def take(self) -> None:
        """To be called before anything is written."""
        for folder in (self.root, self.path, self.path / "0", self.path / "1"):
            with contextlib.suppress(FileExistsError):
                folder.mkdir(mode=0o700)
            seen = folder.lstat()
            # Everybody can make files there.
            if not stat.S_ISDIR(seen.st_mode) or seen.st_uid != os.getuid():
                raise PermissionError(
                    f"{folder} is not a directory owned by this user; remove it or set FIREFLY_SHADOW"
                )
        if self._lock is None:
            self._lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            fcntl.lockf(self._lock, fcntl.LOCK_SH)
        if self._sweeps:
            self._sweep()

    def in_use(self) -> bool:
        """Whether another process writes here."""
        return self._lock is None and not _is_free(self.path)

    def keep(self, slot: int, ranks: set[int]) -> None:
        """Removes the files of other ranks from a slot."""
        for there, file in self.files():
            if there == slot and int(Path(file).stem) not in ranks:
                os.unlink(file)

    def leave(self) -> None:
        """To be called when this process writes nothing any more."""
        if self._lock is not None and not self.of_use:
            self.remove()

    def remove(self) -> None:
        """Gives the memory back, as far as nobody else has it open."""
        shutil.rmtree(self.path, ignore_errors=True)
        with contextlib.suppress(OSError):  # others may have something there
            self.root.rmdir()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _sweep(self) -> None:
        """Nobody else removes what runs have left that never went on."""
        for other in self.root.iterdir():
            with contextlib.suppress(OSError):
                old = max(each.stat().st_mtime for each in (other / "0", other / "1")) < time.time() - _LEFT_ALONE
                if old and other != self.path and _is_free(other):
                    shutil.rmtree(other)


def _is_free(path: Path) -> bool:
    try:
        lock = os.open(path / "lock", os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return True
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(lock)
    return True


def node(place: Place) -> tuple[object, ...]:
    """What ranks with the same memory have in common. Several agents on one machine are several nodes."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return boot, os.stat(SHARED).st_dev, str(place.root)


def room() -> int:
    """Bytes that copies may take on this node: half of what is free, so that the rest stays for the trainer."""
    disk = os.statvfs(SHARED)
    free = [disk.f_bavail * disk.f_frsize]
    fields = dict(line.split(":", 1) for line in Path("/proc/meminfo").read_text().splitlines())
    free.append(int(fields["MemAvailable"].split()[0]) * 1024)
    # A container or a job can have less than the machine.
    group = Path("/sys/fs/cgroup") / Path("/proc/self/cgroup").read_text().splitlines()[-1].partition("::")[2].lstrip(
        "/"
    )
    for folder in (group, *group.parents):
        with contextlib.suppress(OSError, ValueError):
            free.append(int((folder / "memory.max").read_text()) - int((folder / "memory.current").read_text()))
    return max(0, min(free)) // 2
