#### het-script
batch <<'END'
#SBATCH -J pair -n1 -w node1 --mem 100M -t 5
#SBATCH hetjob
#SBATCH --ntasks-per-node 2 --gres gpu:1 -w node2
variables SLURM_HET_SIZE SLURM_JOB_ID SLURM_NTASKS SLURM_JOB_NUM_NODES
for name in JOB_ID JOB_NAME JOB_NUM_NODES NNODES NTASKS NTASKS_PER_NODE TASKS_PER_NODE MEM_PER_NODE JOB_PARTITION; do
    variables SLURM_${name}_HET_GROUP_{0,1}
done
scontrol show hostnames "$SLURM_JOB_NODELIST_HET_GROUP_1"
squeue -h -o '%i %A %j %T %D %l %m' | sort
scontrol show job "$SLURM_JOB_ID+1" | grep -oE '\b(JobId|HetJobId|HetJobOffset|JobName)=\S+'
END

#### het-group-steps
batch -n1 --mem 100M -w node1 : -n2 --gres gpu:1 -w node2 <<'END'
export MASTER_ADDR=chosen OWN=yes
show='variables SLURM_PROCID SLURM_NTASKS SLURM_JOB_ID SLURM_GPUS_ON_NODE MASTER_ADDR OWN'
srun bash -c "$show"
srun --het-group=0 bash -c "$show"
srun --het-group=1 bash -c "$show" | sort
srun --het-group=1 -n1 hostname
srun --het-group=1 sh -c 'exit 3'; echo "exit $?"
srun --het-group=2 true || echo refused
END

#### het-step-over-components
batch -n1 --mem 100M -w node1 : -n2 --gres gpu:1 -w node2 <<'END'
show='variables SLURM_PROCID SLURM_LOCALID SLURM_NTASKS SLURM_NPROCS SLURM_GPUS_ON_NODE'
srun -l echo trainer : echo rollout | sort
srun --het-group=0,1 bash -c "$show" | sort
srun -l --het-group=1 -N1 -n1 echo second : --het-group=0 echo first | sort
srun true : sh -c 'exit 3'; echo "exit $?"
srun -K sleep 100 : false || echo ended
END

#### het-step-nodes
batch -n1 --mem 100M -w node1 : -n1 -w node2 <<'END'
srun --het-group=0,1 bash -c 'variables SLURM_PROCID SLURM_NODEID SLURM_NNODES SLURM_STEP_NUM_NODES SLURM_STEP_NUM_TASKS SLURM_STEP_NODELIST SLURM_TASKS_PER_NODE SLURM_GTIDS' | sort
END

#### het-step-job-variables
batch -n1 --mem 100M -w node1 : -n1 -w node2 <<'END'
srun --het-group=0,1 bash -c 'variables SLURM_PROCID SLURM_JOB_ID SLURM_JOB_NUM_NODES SLURM_JOB_NODELIST SLURM_NODELIST' | sort
END

#### het-srun
status srun -l -n1 echo trainer : -n2 echo rollout | sort
status srun -n1 true : -n1 sh -c 'exit 3'

#### het-salloc
salloc -n1 : -n2 bash -c 'variables SLURM_HET_SIZE SLURM_NTASKS_HET_GROUP_1 SLURM_JOB_ID SLURM_JOB_ID_HET_GROUP_1
    srun --het-group=1 echo second; srun -l echo a : echo b | sort'

#### het-command-line-reaches-components
printf '#!/bin/sh\n#SBATCH -n1\n#SBATCH hetjob\n#SBATCH -n2\ntrue\n' >job.sh
submit -H -c1 --gres gpu:1 job.sh
squeue -h -o '%i %T %C %b' | sort

#### het-cancel
submit -o /dev/null -n1 : -n1 --wrap 'touch started; sleep 100'
await '[ -e started ]'
scancel "$J"
await '[ -z "$(squeue -h)" ]'
squeue -h -t all -j "$J" -o '%i %T' | sort

#### het-cancel-component
submit -o /dev/null -n1 : -n1 --wrap 'touch started; sleep 100'
await '[ -e started ]'
verdict scancel "$J+1"

#### het-array
verdict sbatch -H -a 0-1 -n1 : -n1 --wrap true

#### het-signal
cat >job.sh <<'END'
#!/bin/bash
task='trap "touch got-$SLURM_PROCID-$0; exit" USR1; touch ready-$0; while :; do sleep 0.1; done'
srun --het-group=0 bash -c "$task" first &
srun --het-group=1 bash -c "$task" second &
wait
END
submit -o /dev/null -n1 : -n1 job.sh
await '[ -e ready-first ] && [ -e ready-second ]'
scancel -s USR1 "$J"
finish
echo got-*
