# Real clients, as their manuals use them. A scenario passes if it reaches its end with `set -e`.

#### submitit-array
python "$CLIENTS/submitit_jobs.py" array

#### submitit-cancel
python "$CLIENTS/submitit_jobs.py" cancel

#### submitit-timeout
python "$CLIENTS/submitit_jobs.py" timeout

#### submitit-preemption
python "$CLIENTS/submitit_jobs.py" preemption

#### submitit-distributed
python "$CLIENTS/submitit_jobs.py" distributed

#### hydra-sweep
python "$CLIENTS/hydra_sweep.py" --multirun hydra/launcher=submitit_slurm +rate=1,2,3
[ "$(cat result-1 result-2 result-3)" = 012 ]

#### lightning-requeue
submit -N2 --ntasks-per-node 1 -t 30 --signal SIGUSR1@90 -o out --open-mode append \
    --wrap "srun python $CLIENTS/lightning_training.py"
await '[ -e training-0 -a -e training-1 ] || [ -z "$(squeue -h)" ]'
scancel --signal USR1 "$J"
[ "$(outcome)" = COMPLETED ]
[ "$(cat resumed-0 resumed-1)" = 33 ]

#### snakemake-workflow
snakemake --snakefile "$CLIENTS/Snakefile" --executor slurm --jobs 2 --latency-wait 5 --seconds-between-status-checks 1 \
    --slurm-init-seconds-before-status-checks 2 --default-resources slurm_account=root mem_mb=1000 runtime=10
[ "$(xargs <total)" = '1 job 2 job' ]
[ -d failed ]

#### dask-workers
python "$CLIENTS/dask_workers.py"

#### parsl-block
python "$CLIENTS/parsl_blocks.py"

#### ray-cluster
# Without a provider, Ray queries the metadata addresses of clouds, even with usage statistics off.
echo 'provider: {type: local}' >~/ray_bootstrap_config.yaml
cat >job.sh <<'END'
#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=2 --mem=4G --output=out
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ') RAY_USAGE_STATS_ENABLED=0
export RAY_TMPDIR=/run RAY_raylet_start_wait_time_s=180
# With 0, Ray does not look up the route to a public name server. The command that adds a node requires 1 at import.
export RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0
worker=(env RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=1 python -c 'import os; from ray.scripts.scripts import main
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"; main()')
nodes=($(scontrol show hostnames "$SLURM_JOB_NODELIST"))
address=$(srun --nodes=1 --ntasks=1 -w "${nodes[0]}" hostname --ip-address)
start=(start --num-cpus 1 --num-gpus 0 --object-store-memory 100000000 --block)
srun --nodes=1 --ntasks=1 -w "${nodes[0]}" ray "${start[@]}" --head --node-ip-address "$address" --port 6379 \
    --include-dashboard false --resources '{"head": 1}' >head.log &
until grep -qs 'Ray runtime started' head.log; do kill -0 $! && sleep 0.5 || exit 1; done
srun --nodes=1 --ntasks=1 -w "${nodes[1]}" "${worker[@]}" "${start[@]}" --address "$address:6379" \
    --node-ip-address "$(getent hosts "${nodes[1]}" | cut -d ' ' -f 1)" --resources '{"worker": 1}' &
RAY_ADDRESS=$address:6379 python "$CLIENTS/ray_tasks.py" >hosts
END
submit job.sh
[ "$(outcome)" = COMPLETED ]
grep -x 'node1 node2' hosts

#### accelerate-launch
cat >job.sh <<'END'
#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --output=out
export HEAD=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
# `--multi_gpu` selects the torchrun launcher, which the manual's script uses. The program itself runs on CPUs.
srun bash -c 'python -m accelerate.commands.launch --multi_gpu --num_processes 2 --num_machines "$SLURM_NNODES" \
    --machine_rank "$SLURM_NODEID" --main_process_ip "$HEAD" --main_process_port 29500 "$CLIENTS/accelerate_sum.py"'
END
submit job.sh
[ "$(outcome)" = COMPLETED ]
[ "$(cat sum-0 sum-1 | xargs)" = '3 3' ]
