"""Corrupts some of the blocks of a file that a disk's volumes store, and prints their number.

Usage: corrupt.py [--count] FILE DISK. With --count, it only counts those that are intact.
"""

import os
import sys
from pathlib import Path

BLOCK_BYTES = 4096
# Every sixteenth block is corrupted.
STRIDE = 16 * BLOCK_BYTES


def main(file: Path, disk: Path, only_counts: bool) -> None:
    content = file.read_bytes()
    victims = {content[offset : offset + BLOCK_BYTES] for offset in range(0, len(content), STRIDE)}
    count = 0
    for path in disk.rglob("volume"):
        with path.open("r+b") as volume:
            offset = 0
            while block := volume.read(BLOCK_BYTES):
                if block in victims:
                    count += 1
                    if not only_counts:
                        os.pwrite(volume.fileno(), b"silent corruption", offset + 100)
                offset += BLOCK_BYTES
            os.fsync(volume.fileno())
    print(count)


if __name__ == "__main__":
    main(Path(sys.argv[-2]), Path(sys.argv[-1]), "--count" in sys.argv)
