"""A Dask cluster whose workers are jobs: scale up, compute, and close."""

# mypy: disable-error-code="import-not-found"
import os
import subprocess
import time

from dask.distributed import Client
from dask_jobqueue import SLURMCluster

if __name__ == "__main__":
    scheduler = {"host": "192.0.2.10", "dashboard_address": "192.0.2.10:0"}
    cluster = SLURMCluster(cores=1, memory="1GB", log_directory="logs", scheduler_options=scheduler)
    with cluster, Client(cluster) as client:
        cluster.scale(jobs=2)
        client.wait_for_workers(2)
        assert len(set(client.run(os.getenv, "SLURM_JOB_ID").values())) == 2
        assert client.submit(sum, client.map(abs, range(-10, 0))).result() == 55
    while subprocess.check_output(["squeue", "-h"]):
        time.sleep(0.5)
