"""Latency from a rank's output to the web UI.

    page_log.py --ff ff [--lines 10000] [--per-second 1000] [--json FILE]

The job writes a timestamp on each line. This program polls the job's output as the web UI does.
"""

import argparse
import json
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from common import table, write

RANK = """
import sys, time
began = time.time()
for number in range({lines}):
    time.sleep(max(0, began + number / {rate} - time.time()))
    print(f"said {{time.time():.6f}}", flush=True)
"""


class WebSession:
    """A logged-in session of the scheduler's web UI."""

    def __init__(self, link: str) -> None:
        self.address, token = link.split("/#")
        body = json.dumps({"token": token}).encode()
        request = urllib.request.Request(f"{self.address}/api/session", body, {"Origin": self.address})
        with urllib.request.urlopen(request) as response:
            self.headers = {"Firefly-Session": json.load(response)["session"]}

    def get(self, path: str) -> dict[str, object]:
        request = urllib.request.Request(f"{self.address}/api/{path}", headers=self.headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            reply: dict[str, object] = json.load(response)
            return reply


def delays(session: WebSession, job: str) -> list[float]:
    """Milliseconds from writing each line to receiving it."""
    found: list[float] = []
    path = f"jobs/{job}/output"
    piece = session.get(path)
    while True:
        now = time.time()
        lines = piece["lines"]
        assert isinstance(lines, list)
        found += [(now - float(text[5:])) * 1000 for *_, text in lines if text.startswith("said ")]
        if piece.get("over"):
            return found
        piece = session.get(f"{path}?after={piece['until']}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ff", required=True)
    parser.add_argument("--lines", type=int, default=10_000)
    parser.add_argument("--per-second", type=int, default=1000)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    def ff(*words: str) -> dict[str, str]:
        done = subprocess.run([args.ff, "--json", *words], capture_output=True, text=True, check=True)
        reply: dict[str, str] = json.loads(done.stdout)
        return reply

    session = WebSession(ff("dashboard")["link"])
    program = RANK.format(lines=args.lines, rate=args.per_second)
    job = ff("job", "submit", "--", sys.executable, "-c", program)["job"]
    took = sorted(delays(session, job))
    if len(took) != args.lines:
        raise SystemExit(f"{len(took)} of {args.lines} lines arrived")
    p50, p99 = took[len(took) // 2], took[len(took) * 99 // 100]
    table(
        f"latency from a rank to the web UI at {args.per_second} lines/s, ms",
        ["p50", "p99", "longest"],
        [[f"{p50:.1f}", f"{p99:.1f}", f"{took[-1]:.1f}"]],
    )
    write(args.json, {"bench": "page_log", "ms": {"p50": p50, "p99": p99, "longest": took[-1]}})


if __name__ == "__main__":
    main()
