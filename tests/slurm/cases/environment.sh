# Variables of batch scripts and tasks.

#### variables-job
batch -J name <<<'variables SLURM_JOB_ID SLURM_JOBID SLURM_JOB_NAME SLURM_JOB_PARTITION SLURM_JOB_USER SLURM_SUBMIT_DIR'

#### variables-site
batch <<<'variables SLURM_CLUSTER_NAME SLURM_SUBMIT_HOST SLURM_JOB_UID SLURM_JOB_GID'

#### variables-account
batch -A root --qos normal <<<'variables SLURM_JOB_ACCOUNT SLURM_JOB_QOS'

#### variables-not-requested
batch <<<'variables SLURM_NTASKS SLURM_NPROCS SLURM_NTASKS_PER_NODE SLURM_CPUS_PER_TASK SLURM_ARRAY_JOB_ID SLURM_STEP_ID'

#### variables-first-attempt
batch <<<'variables SLURM_RESTART_COUNT'

#### variables-two-nodes
batch -N2 --ntasks-per-node 2 <<'END'
variables SLURM_NNODES SLURM_JOB_NUM_NODES SLURM_NTASKS SLURM_NPROCS SLURM_NTASKS_PER_NODE SLURM_TASKS_PER_NODE
variables SLURM_JOB_NODELIST SLURM_NODELIST SLURMD_NODENAME SLURM_NODEID SLURM_PROCID SLURM_LOCALID
END

#### variables-compressed-node-list
batch -N2 <<<'echo "${SLURM_JOB_NODELIST//node/host}"'

#### variables-cpus
batch -c2 <<<'variables SLURM_CPUS_PER_TASK SLURM_CPUS_ON_NODE SLURM_JOB_CPUS_PER_NODE'
batch -N2 -c2 <<<'variables SLURM_CPUS_PER_TASK SLURM_CPUS_ON_NODE SLURM_JOB_CPUS_PER_NODE'

#### variables-exclusive
batch --exclusive <<<'variables SLURM_CPUS_ON_NODE SLURM_JOB_CPUS_PER_NODE'

#### variables-memory
batch --mem 1G <<<'variables SLURM_MEM_PER_NODE'
batch --mem-per-cpu 200M <<<'variables SLURM_MEM_PER_CPU'

#### variables-tasks
batch -N2 --ntasks-per-node 2 <<<'srun bash -c "variables SLURM_PROCID SLURM_LOCALID SLURM_NODEID SLURM_NTASKS SLURMD_NODENAME" | sort'

#### variables-steps
batch -N2 <<'END'
srun -N1 -n1 -w node2 bash -c 'variables SLURM_STEP_ID SLURM_STEPID SLURM_STEP_NODELIST SLURM_STEP_NUM_TASKS SLURM_STEP_NUM_NODES'
srun bash -c 'variables SLURM_STEP_ID SLURM_STEP_NODELIST SLURM_STEP_NUM_TASKS SLURM_STEP_TASKS_PER_NODE' | sort -u
END

#### variables-smaller-step
batch -N2 --ntasks-per-node 1 <<<'srun -N1 -n1 -w node2 bash -c "variables SLURM_NTASKS SLURM_NNODES SLURM_NODEID SLURM_PROCID SLURM_JOB_NODELIST"'

#### variables-task-ids
srun -N2 --ntasks-per-node 2 bash -c 'variables SLURM_PROCID SLURM_GTIDS; [ -d "/proc/$SLURM_TASK_PID" ] && echo pid' | sort

#### variables-no-torchelastic
batch -n1 <<<'env | grep -c ^TORCHELASTIC; srun env | grep -c ^TORCHELASTIC; true'

#### variables-no-torchrun
batch -n1 <<<'srun bash -c "variables RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE MASTER_ADDR"'

#### variables-exported-by-script
batch -N2 <<'END'
export WORLD_SIZE=16 MASTER_ADDR=elsewhere MASTER_PORT=29400 RANK=5 OMP_NUM_THREADS=7
srun bash -c 'variables WORLD_SIZE MASTER_ADDR MASTER_PORT RANK OMP_NUM_THREADS'
END

#### variables-exported-by-caller
export WORLD_SIZE=16 MASTER_PORT=29400 TEXT=$'two\nlines, "quoted" = ü'
batch <<<'variables WORLD_SIZE MASTER_PORT TEXT; srun bash -c "variables WORLD_SIZE MASTER_PORT TEXT"'

#### export-none
export A=1
batch --export NONE <<<'echo "${A-unset} ${SLURM_JOB_ID:+job}"'

#### export-list
export A=1 B=2
batch --export A,C=3 <<<'echo "${A-unset} ${B-unset} ${C-unset}"'
batch --export ALL,C=3 <<<'echo "${A-unset} ${B-unset} ${C-unset}"'

#### export-of-a-step
batch <<<'export A=1 B=2; srun --export=A,C=3 /bin/sh -c "echo \${A-unset} \${B-unset} \${C-unset}"'

#### umask-is-inherited
umask 027
batch <<<'umask; srun sh -c umask'

#### gpus-of-a-job
batch --gres gpu:1 <<<'variables CUDA_VISIBLE_DEVICES SLURM_GPUS_ON_NODE SLURM_JOB_GPUS'

#### gpus-requested-counts
batch --gpus 2 -N1 <<<'variables CUDA_VISIBLE_DEVICES SLURM_GPUS'
batch --gpus-per-node 2 <<<'variables CUDA_VISIBLE_DEVICES SLURM_GPUS_PER_NODE'

#### gpus-none-requested
batch <<<'variables CUDA_VISIBLE_DEVICES'

#### variables-not-utf-8
export RAW=$'caf\xe9'
batch <<<'printenv RAW | od -An -tx1; srun printenv RAW | od -An -tx1'

#### gpus-on-two-nodes
batch -N2 --gres gpu:1 <<<'srun bash -c "variables SLURM_NODEID CUDA_VISIBLE_DEVICES" | sort'

#### gpus-per-task
batch -N1 -n2 --gpus-per-task 1 <<<'srun bash -c "variables SLURM_PROCID CUDA_VISIBLE_DEVICES" | sort'

#### gpus-of-concurrent-steps
batch -N1 -n2 --gres gpu:2 <<'END'
for i in 0 1; do
    srun -n1 --exclusive --gres=gpu:1 sh -c "echo \$CUDA_VISIBLE_DEVICES >gpu$i; until [ -e gpu0 -a -e gpu1 ]; do sleep 0.2; done" &
done
wait
sort gpu0 gpu1
END

#### variables-repeat-options
batch -N2 --gpus-per-node 1 --cpus-per-gpu 1 --mem-per-gpu 100M <<'END'
variables SLURM_GPUS_PER_NODE SLURM_CPUS_PER_GPU SLURM_MEM_PER_GPU SLURM_CPUS_PER_TASK
END
batch --gres gpu:1 <<<'variables SLURM_GPUS_PER_NODE'
