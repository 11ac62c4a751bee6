"""An upgraded server must finalise a cluster whose previous upgrade was never finalised, while the old manager leads.

unfinalised.py --before FF --now FF [--port-base 19600]
"""

import argparse
import json
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from drill import run

# A stored cluster of format 4.
ARCHIVE = Path(__file__).parents[1] / "data" / "9a669be.tar.xz"
TIMEOUT_S = 60


def unpack(state: Path, port_base: int) -> None:
    subprocess.run(["tar", "-xJf", ARCHIVE, "-C", state], check=True)
    ports: dict[str, int] = {}

    def address(placeholder: re.Match[str]) -> str:
        return f"127.0.0.1:{ports.setdefault(placeholder[0], port_base + len(ports))}"

    for file in [state / "cluster.toml", *state.glob("conf/*.toml")]:
        file.write_text(re.sub(r"@ADDRESS\d+@", address, file.read_text()).replace("@STATE@", str(state)))


def start(servers: ExitStack, ff: str, state: Path, role: str) -> None:
    ready, deadline = state / f"{role}.ready", time.monotonic() + TIMEOUT_S
    command = [str(Path(ff).resolve()), "serve", "--config", f"conf/{role}.toml", "--ready-file", str(ready)]
    server = servers.enter_context(subprocess.Popen(command, cwd=state))
    servers.callback(server.kill)
    while not ready.exists():
        assert server.poll() is None and time.monotonic() < deadline, f"{role} has not started"
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", required=True)
    parser.add_argument("--now", required=True)
    parser.add_argument("--port-base", type=int, default=19600)
    options, _ = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as servers:
        state = Path(directory)
        unpack(state, options.port_base)

        def is_finalised() -> bool:
            return not json.loads(run(options.before, state, "--json", "upgrade", "status"))["may_go_back"]

        for role in "manager", "meta", "storage-3":
            start(servers, options.before, state, role)
        assert not is_finalised(), "the old release has finalised the upgrade by itself"
        start(servers, options.now, state, "storage-4")
        assert is_finalised(), "the upgraded server runs in a cluster of an older format"
    print("the upgraded server has finalised the cluster under the old manager")


if __name__ == "__main__":
    main()
