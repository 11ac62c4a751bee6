"""The submission of plain DDP through submitit, which calls `checkpoint` at SIGUSR2. It prints the job's ID."""

# mypy: disable-error-code="import-not-found"
import shlex
import sys
from typing import Any

import submitit


class Task:
    def __call__(self) -> None:
        submitit.helpers.TorchDistributedEnvironment().export(set_cuda_visible_devices=False)
        import train_ddp  # it reads the rank from those variables

        self.training = train_ddp.Training()
        self.training.run()

    def checkpoint(self) -> Any:
        self.training.save()
        return submitit.helpers.DelayedSubmission(Task())


if __name__ == "__main__":
    directory, ranks, grace_seconds, *python = sys.argv[1:]
    executor = submitit.AutoExecutor(folder=directory, cluster="slurm", slurm_python=shlex.join(python))
    executor.update_parameters(
        timeout_min=60, tasks_per_node=int(ranks), slurm_additional_parameters={"suspendable": grace_seconds}
    )
    print(executor.submit(Task()).job_id)
