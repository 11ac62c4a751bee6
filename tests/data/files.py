"""The files of the stored clusters. `files.py make DIR` writes them into an empty mount, and `files.py check DIR`
reports differences. Both leave out `features`, which only the newer clusters have (see make.sh)."""

import os
import stat
import sys

TIME = 1_700_000_000_123456789


def pattern(kind: int, length: int) -> bytes:
    """Compressible bytes that expose any shift of less than 4099 bytes."""
    block = bytes((i * i + i // 7 + kind) % 251 + 1 for i in range(4099))
    return (block * (length // len(block) + 1))[:length]


# The steps that build a file: a write (offset, bytes) or a new length.
Steps = list[tuple[int, bytes] | int]
MIB = 1 << 20
FILES: dict[bytes, Steps] = {
    b"empty": [],
    b"byte": [(0, b"x")],
    b"under a block": [(0, pattern(1, 4095))],
    b"block": [(0, pattern(2, 4096))],
    b"over a block": [(0, pattern(3, 4097))],
    b"chunk": [(0, pattern(4, MIB))],
    b"over a chunk": [(0, pattern(5, MIB + 1))],
    b"large": [(0, pattern(6, 3_500_000))],
    b"overwritten": [(0, pattern(7, 200_000)), (5000, pattern(8, 70_001)), (199_999, b"end")],
    b"cut and grown": [(0, pattern(9, 50_000)), 10_001, 60_000, (59_000, pattern(10, 10))],
    b"sparse": [30_000_000, (0, b"first"), (9_999_999, pattern(11, 5000)), (29_999_996, b"last")],
    b"folder/deeper/file": [(0, b"text\n")],
    b"names/\xff\xfe not text": [(0, b"1")],
    b"names/two\nlines": [(0, b"2")],
    b"names/caf\xc3\xa9": [(0, b"3")],
    b"names/cafe\xcc\x81": [(0, b"4")],
    b"names/ -rf *": [(0, b"5")],
    b"names/" + b"n" * 255: [(0, b"6")],
    b"private": [(0, b"mode 600")],
    b"somebody's": [(0, b"owner 1000, group 1001")],
    b"program": [(0, b"#!/bin/sh\n")],
    b"commented": [(0, b"with attributes")],
} | {b"many/%03d" % number: [(0, b"%d" % number)] for number in range(150)}
LINKS = {b"byte": b"folder/the same byte", b"large": b"names/large too"}
SYMLINKS = {b"to a file": b"folder/deeper/file", b"to nothing": b"x" * 1000}
MODES = {b"private": 0o600, b"program": 0o4755}
OWNERS = {b"somebody's": (1000, 1001)}
XATTRS = {b"commented": {"user.comment": b"yes", "user.bytes": bytes(range(256))}, b"folder": {"user.of": b"a folder"}}


def content(steps: Steps) -> bytes:
    result = bytearray()
    for step in steps:
        length = step if isinstance(step, int) else max(len(result), step[0] + len(step[1]))
        del result[length:]
        result.extend(bytes(length - len(result)))
        if not isinstance(step, int):
            result[step[0] : step[0] + len(step[1])] = step[1]
    return bytes(result)


def make() -> None:
    for path, steps in FILES.items():
        if directory := os.path.dirname(path):
            os.makedirs(directory, exist_ok=True)
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644)
        for step in steps:
            if isinstance(step, int):
                os.ftruncate(file, step)
            else:
                os.pwrite(file, step[1], step[0])
                os.fsync(file)
        os.close(file)
    os.mkdir("no files")
    os.mkfifo("pipe", 0o644)
    for path, link in LINKS.items():
        os.link(path, link)
    for link, target in SYMLINKS.items():
        os.symlink(target, link)
    # Deleted entries: a file, a directory tree, a renamed file and the file that it replaced.
    for path in ("removed", "removed too", "replaced"):
        with open(path, "wb") as file:
            file.write(pattern(12, 300_000))
    os.remove("removed")
    os.rename("removed too", "replaced")
    os.remove("replaced")
    os.makedirs("gone/deep")
    os.removedirs("gone/deep")
    for path, owner in OWNERS.items():
        os.chown(path, *owner)
    for path, mode in MODES.items():
        os.chmod(path, mode)
    for path, xattrs in XATTRS.items():
        for name, value in xattrs.items():
            os.setxattr(path, name, value)
    for path in FILES:
        os.utime(path, ns=(TIME, TIME))


def expected() -> dict[bytes, tuple]:
    """By path: type, mode, owner and group, links, time, what it holds, extended attributes."""
    found: dict[bytes, tuple] = {b"pipe": (stat.S_IFIFO, 0o644, (0, 0), None, None, None, {})}
    for path, steps in FILES.items():
        links = 2 if path in LINKS else 1
        facts = (MODES.get(path, 0o644), OWNERS.get(path, (0, 0)), links, TIME, content(steps), XATTRS.get(path, {}))
        found[path] = (stat.S_IFREG, *facts)
        while path := os.path.dirname(path):
            found[path] = (stat.S_IFDIR, 0o755, (0, 0), None, None, None, XATTRS.get(path, {}))
    found[b"no files"] = found[b"many"]
    found |= {link: found[path] for path, link in LINKS.items()}
    found |= {link: (stat.S_IFLNK, 0o777, (0, 0), None, None, to, {}) for link, to in SYMLINKS.items()}
    return found


def present() -> dict[bytes, tuple]:
    found = {}
    for directory, directories, files in os.walk(b"."):
        if directory == b"." and b"features" in directories:
            directories.remove(b"features")
        for path in (os.path.join(directory, name) for name in directories + files):
            status = os.lstat(path)
            kind, is_file, data = stat.S_IFMT(status.st_mode), stat.S_ISREG(status.st_mode), None
            if is_file:
                with open(path, "rb") as file:
                    data = file.read()
            elif kind == stat.S_IFLNK:
                data = os.readlink(path)
            names = os.listxattr(path, follow_symlinks=False) if kind in (stat.S_IFREG, stat.S_IFDIR) else []
            found[path[2:]] = (
                kind,
                stat.S_IMODE(status.st_mode),
                (status.st_uid, status.st_gid),
                status.st_nlink if is_file else None,
                status.st_mtime_ns if is_file else None,
                data,
                {name: os.getxattr(path, name) for name in names},
            )
    return found


def check() -> None:
    wanted, found = expected(), present()
    wrong = [path for path in sorted(wanted | found) if wanted.get(path) != found.get(path)]
    for path in wrong[:10]:
        print(f"{path!r}: {str(found.get(path))[:300]}\n    expected {str(wanted.get(path))[:300]}")
    print(f"{len(found)} entries, {len(wrong)} wrong")
    sys.exit(bool(wrong))


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    {"make": make, "check": check}[sys.argv[1]]()
