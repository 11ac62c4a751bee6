"""Interleaves measurements of programs that cannot share a process, such as two versions of one package."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence

_MARK = "result:"


class Ranks:
    """The ranks of one program. They are idle between measurements."""

    def __init__(self, arguments: Sequence[str], ranks: int, environment: Mapping[str, str] | None = None) -> None:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
        shared |= {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "OMP_NUM_THREADS": "1"}
        self._processes = [
            subprocess.Popen(
                [sys.executable, *arguments],
                env={**os.environ, **shared, **(environment or {}), "RANK": str(rank), "LOCAL_RANK": str(rank)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            for rank in range(ranks)
        ]

    def measure(self, request: str = "") -> list[list[float]]:
        """Returns what each rank's function in `serve` returns for `request`."""
        for process in self._processes:
            print(request, file=process.stdin, flush=True)
        results = []
        for process in self._processes:
            line = next((line for line in process.stdout or () if line.startswith(_MARK)), None)
            if line is None:
                sys.exit(f"a rank of {process.args!r} failed; see the error above")
            results.append([float(word) for word in line.split()[1:]])
        return results

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()


def serve(measure: Callable[[str], Sequence[float]]) -> None:
    """The main loop of a rank."""
    for request in sys.stdin:
        print(_MARK, *measure(request.strip()), flush=True)
