"""A stand-in for a distributed trainer: the ranks sum a number each step, and rank 0 saves periodically.

    steps.py DIR

It runs until DIR has a file `end`, and then prints the duration of its longest step.
"""

import os
import socket
import struct
import sys
import time
from pathlib import Path

NUMBERS = struct.Struct("qq")


def read(peer: socket.socket) -> tuple[int, int]:
    received = b""
    while len(received) < NUMBERS.size:
        piece = peer.recv(NUMBERS.size - len(received))
        assert piece, "the other rank is gone"
        received += piece
    first, second = NUMBERS.unpack(received)
    return first, second


def save(directory: Path, step: int, total: int) -> None:
    content = NUMBERS.pack(step, total) * 30_000
    with open(directory / "new", "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    os.rename(directory / "new", directory / "saved")
    assert (directory / "saved").read_bytes() == content


def connect(rank: int, world: int) -> list[socket.socket]:
    at = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    if rank == 0:
        listener = socket.create_server(at)
        return [listener.accept()[0] for _ in range(world - 1)]
    while True:
        try:
            return [socket.create_connection(at)]
        except ConnectionRefusedError:
            time.sleep(0.1)


def main() -> None:
    directory = Path(sys.argv[1])
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    peers = connect(rank, world)
    step, total, longest, running = 0, 0, 0.0, 1
    while running:
        began = time.monotonic()
        if rank == 0:
            running = int(not (directory / "end").exists())
            total += step + sum(read(peer)[0] for peer in peers)
            for peer in peers:
                peer.sendall(NUMBERS.pack(total, running))
            if step % 20 == 0:
                save(directory, step, total)
        else:
            peers[0].sendall(NUMBERS.pack(step, 0))
            total, running = read(peers[0])
        longest = max(longest, time.monotonic() - began)
        step += 1
        time.sleep(0.05)
    assert total == world * step * (step - 1) // 2, (total, step)
    print(f"steps {step} longest {longest:.2f}", flush=True)


if __name__ == "__main__":
    main()
