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


class Page:
    """The page of the cluster's scheduler, after a log-in."""

    def __init__(self, link: str) -> None:
        self.address, token = link.split("/#")
        body = json.dumps({"token": token}).encode()
        request = urllib.request.Request(f"{self.address}/api/session", body, {"Origin": self.address})
        with urllib.request.urlopen(request) as answer:
            self.cookie = answer.headers["Set-Cookie"].split(";")[0]

    def ask(self, path: str) -> dict[str, object]:
        request = urllib.request.Request(f"{self.address}/api/{path}", headers={"Cookie": self.cookie})
        with urllib.request.urlopen(request, timeout=60) as answer:
            said: dict[str, object] = json.load(answer)
            return said


def delays(page: Page, job: str) -> list[float]:
    """Milliseconds from writing each line to having it here."""
    found: list[float] = []
    path = f"jobs/{job}/output"
    piece = page.ask(path)
    while True:
        now = time.time()
        lines = piece["lines"]
        assert isinstance(lines, list)
        found += [(now - float(text[5:])) * 1000 for *_, text in lines if text.startswith("said ")]
        if piece.get("over"):
            return found
        piece = page.ask(f"{path}?after={piece['until']}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--ff", required=True)
    parser.add_argument("--lines", type=int, default=10_000)
    parser.add_argument("--per-second", type=int, default=1000)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()

    def ff(*words: str) -> dict[str, str]:
        done = subprocess.run([args.ff, "--json", *words], capture_output=True, text=True, check=True)
        said: dict[str, str] = json.loads(done.stdout)
        return said

    page = Page(ff("page")["link"])
    program = RANK.format(lines=args.lines, rate=args.per_second)
    job = ff("job", "submit", "--", sys.executable, "-c", program)["job"]
    took = sorted(delays(page, job))
    if len(took) != args.lines:
        raise SystemExit(f"{len(took)} of {args.lines} lines arrived")
    middle, late = took[len(took) // 2], took[len(took) * 99 // 100]
    table(
        f"latency from a rank to the web UI at {args.per_second} lines/s, ms",
        ["p50", "p99", "longest"],
        [[f"{middle:.1f}", f"{late:.1f}", f"{took[-1]:.1f}"]],
    )
    write(args.json, {"bench": "page_log", "ms": {"p50": middle, "p99": late, "longest": took[-1]}})


if __name__ == "__main__":
    main()
