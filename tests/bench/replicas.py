"""Runs a trainer on two ranks under torchft, with a lighthouse for rendezvous and one torchrun per rank.

replicas.py MAX_RESTARTS TRAINER ARGUMENT...
"""

import os
import subprocess
import sys
import time

from torchft.coordination import LighthouseServer  # type: ignore[import-not-found]


def main() -> int:
    restarts, trainer = sys.argv[1], sys.argv[2:]
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=1, join_timeout_ms=10_000, quorum_tick_ms=100)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=1"]
    environment = os.environ | {"TORCHFT_LIGHTHOUSE": lighthouse.address()}
    replicas = [
        subprocess.Popen([*torchrun, f"--max-restarts={restarts}", *trainer], env=environment | {"REPLICA": str(each)})
        for each in range(2)
    ]
    # The run ends when the first replica finishes. One that restarts later would begin again from step 0.
    while all(each.poll() is None for each in replicas):
        time.sleep(0.05)
    code = max(each.returncode or 0 for each in replicas)
    for each in replicas:
        each.terminate()
        each.wait()
    lighthouse.shutdown()
    return code


if __name__ == "__main__":
    sys.exit(main())
