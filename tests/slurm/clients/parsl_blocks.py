"""A Parsl block of two nodes, started with srun."""

# mypy: disable-error-code="import-not-found"
import subprocess
import time

import parsl
from parsl.jobs.states import JobState
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider


@parsl.python_app
def meet(directory: str) -> str:
    """Returns once both nodes run it."""
    import os
    import socket
    import time

    os.makedirs(f"{directory}/{socket.gethostname()}", exist_ok=True)
    while len(os.listdir(directory)) < 2:
        time.sleep(0.2)
    return socket.gethostname()


if __name__ == "__main__":
    provider = SlurmProvider(nodes_per_block=2, max_blocks=1, launcher=SrunLauncher())
    executor = parsl.HighThroughputExecutor(address="192.0.2.10", provider=provider, max_workers_per_node=1)
    with parsl.load(parsl.Config(executors=[executor], usage_tracking=0)):
        assert {future.result() for future in [meet("hosts"), meet("hosts")]} == {"node1", "node2"}
        while [status.state for status in provider.status(list(provider.resources))] != [JobState.RUNNING]:
            time.sleep(0.5)
    while subprocess.check_output(["squeue", "-h"]):
        time.sleep(0.5)
