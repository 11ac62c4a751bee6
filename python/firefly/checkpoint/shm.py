"""The location of in-memory checkpoints: files in /dev/shm, which outlive the processes that write them.

/dev/shm/firefly-UID/            or $FIREFLY_SHADOW, which the node's agent removes when the job ends
  0f3a52.../                     one for each checkpoint directory
    lock                         held by each rank that writes here
    0/, 1/                       alternating slots for the last two steps, in the format used on disk
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
import stat
import time
from pathlib import Path

__all__ = ["ShmDirectory", "available_bytes", "node_id"]

SHARED = "/dev/shm"
_STALE_SECONDS = 600.0
"""How long the files of a failed run are kept for its successor."""


class ShmDirectory:
    """A node's in-memory files for one checkpoint directory."""

    def __init__(self, folder: str) -> None:
        given = os.environ.get("FIREFLY_SHADOW")
        self.root = Path(given or f"{SHARED}/firefly-{os.getuid()}")
        self.path = self.root / hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:24]
        self.needed = True
        """Whether the files are newer than the last checkpoint on disk."""
        self._removes_stale = not given
        self._lock: int | None = None

    def file(self, slot: int, rank: int) -> str:
        return str(self.path / str(slot) / f"{rank}.safetensors")

    def files(self) -> list[tuple[int, str]]:
        """Slot and path of all files."""
        return [(slot, str(file)) for slot in (0, 1) for file in sorted((self.path / str(slot)).glob("*.safetensors"))]

    def acquire(self) -> None:
        """Creates and locks the directory. To be called before the first write."""
        for folder in (self.root, self.path, self.path / "0", self.path / "1"):
            with contextlib.suppress(FileExistsError):
                folder.mkdir(mode=0o700)
            seen = folder.lstat()
            # Every user can create files in /dev/shm.
            if not stat.S_ISDIR(seen.st_mode) or seen.st_uid != os.getuid():
                raise PermissionError(
                    f"{folder} is not a directory owned by this user; remove it or set FIREFLY_SHADOW"
                )
        if self._lock is None:
            self._lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            fcntl.lockf(self._lock, fcntl.LOCK_SH)
        if self._removes_stale:
            self._remove_stale()

    def in_use(self) -> bool:
        """Whether another process writes here."""
        return self._lock is None and not _is_free(self.path)

    def remove_others(self, slot: int, ranks: set[int]) -> None:
        """Removes the files of other ranks from a slot."""
        for there, file in self.files():
            if there == slot and int(Path(file).stem) not in ranks:
                os.unlink(file)

    def release(self) -> None:
        """Removes the files unless they are needed. To be called after the last write."""
        if self._lock is not None and not self.needed:
            self.remove()

    def remove(self) -> None:
        """Removes the files. Their memory is freed once no process has them open."""
        shutil.rmtree(self.path, ignore_errors=True)
        with contextlib.suppress(OSError):  # other runs may have files there
            self.root.rmdir()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _remove_stale(self) -> None:
        """Removes the files of runs that were never resumed. Without an agent, nothing else would."""
        for other in self.root.iterdir():
            with contextlib.suppress(OSError):
                old = max(each.stat().st_mtime for each in (other / "0", other / "1")) < time.time() - _STALE_SECONDS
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


def node_id(directory: ShmDirectory) -> tuple[object, ...]:
    """A key that is equal for ranks that share this memory. Several agents on one machine are several nodes."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return boot, os.stat(SHARED).st_dev, str(directory.root)


def available_bytes() -> int:
    """The memory that in-memory checkpoints may use on this node: half of the free memory."""
    disk = os.statvfs(SHARED)
    free = [disk.f_bavail * disk.f_frsize]
    fields = dict(line.split(":", 1) for line in Path("/proc/meminfo").read_text().splitlines())
    free.append(int(fields["MemAvailable"].split()[0]) * 1024)
    # A container or a job can have a lower limit than the machine.
    group = Path("/sys/fs/cgroup") / Path("/proc/self/cgroup").read_text().splitlines()[-1].partition("::")[2].lstrip(
        "/"
    )
    for folder in (group, *group.parents):
        with contextlib.suppress(OSError, ValueError):
            free.append(int((folder / "memory.max").read_text()) - int((folder / "memory.current").read_text()))
    return max(0, min(free)) // 2
