"""Jobs submitted with submitit. The argument names the scenario."""

# mypy: disable-error-code="import-not-found"
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import submitit


def executor(**parameters: int) -> Any:
    result = submitit.AutoExecutor(folder="logs", cluster="slurm")
    result.update_parameters(**{"timeout_min": 60, **parameters})
    return result


def await_training(job: Any) -> None:
    while not Path("training").exists():
        assert not job.done(), f"the job ended as {job.state}: {job.stderr()}"
        time.sleep(0.2)


class Training:
    """Runs until it is interrupted, and returns once it is resumed from its checkpoint."""

    def __call__(self, resumed: bool = False) -> tuple[str, str]:
        print(f"resumed={resumed}", flush=True)
        Path("training").touch()
        while not resumed:
            time.sleep(0.2)
        return os.environ["SLURM_JOB_ID"], os.environ["SLURM_RESTART_COUNT"]

    def checkpoint(self, resumed: bool = False) -> Any:
        return submitit.helpers.DelayedSubmission(self, resumed=True)


def check_resumed(job: Any, reason: str) -> None:
    assert job.result() == (job.job_id, "1")
    for text in ("resumed=False", f"this job is {reason}", "resumed=True"):
        assert text in job.stdout() + job.stderr(), f"the log lacks {text!r}"


def array() -> None:
    jobs = executor(slurm_array_parallelism=3).map_array(lambda n: 60 // n, [1, 2, 3, 4, 0])
    assert [job.result() for job in jobs[:4]] == [60, 30, 20, 15]
    assert "ZeroDivisionError" in str(jobs[4].exception())


def cancel() -> None:
    job = executor().submit(Training())
    await_training(job)
    job.cancel()
    while not job.get_info(mode="force").get("State", "").startswith("CANCELLED"):
        time.sleep(0.5)


def timeout() -> None:
    check_resumed(executor(timeout_min=3, slurm_signal_delay_s=160).submit(Training()), "timed-out")


def preemption() -> None:
    job = executor().submit(Training())
    await_training(job)
    # The signals of a preemption, as submitit's own tests send them.
    for signal in ("TERM", "USR2"):
        subprocess.run(["scancel", job.job_id, "--signal", signal], check=True)
    check_resumed(job, "preempted")


def all_reduce() -> tuple[str, int, int]:
    import torch

    environment = submitit.helpers.TorchDistributedEnvironment().export(set_cuda_visible_devices=False)
    torch.distributed.init_process_group("gloo")
    total = torch.tensor(environment.rank + 1)
    torch.distributed.all_reduce(total)
    torch.distributed.destroy_process_group()
    return socket.gethostname(), environment.local_rank, int(total)


def distributed() -> None:
    results = executor(nodes=2, tasks_per_node=2).submit(all_reduce).results()
    assert results == [(host, rank, 10) for host in ("node1", "node2") for rank in (0, 1)], results


if __name__ == "__main__":
    {scenario.__name__: scenario for scenario in (array, cancel, timeout, preemption, distributed)}[sys.argv[1]]()
