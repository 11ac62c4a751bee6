"""A writer of synced files with random content: writer.py DIRECTORY RECORD-FILE

It records the start and the result of each write outside its machine. All machines share the monotonic clock.
"""

import hashlib
import itertools
import os
import socket
import sys
import time
from pathlib import Path

# An inline file, a part of a chunk, and two chunks.
SIZES = [3000, 200_000, 1_100_000]
INTERVAL_SECONDS = 0.7


def write(path: Path, content: bytes) -> None:
    with open(path, "xb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def main() -> None:
    with open(sys.argv[2], "a", buffering=1) as records:
        for size in itertools.cycle(SIZES):
            content = os.urandom(size)
            path = Path(sys.argv[1], f"{socket.gethostname()}-{hashlib.sha256(content).hexdigest()}")
            records.write(f"{path.name} {time.monotonic()} started\n")
            try:
                write(path, content)
                result = "ok"
            except OSError as error:
                result = str(error)
            records.write(f"{path.name} {time.monotonic()} {result}\n")
            time.sleep(INTERVAL_SECONDS)


if __name__ == "__main__":
    main()
