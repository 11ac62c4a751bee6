# The command lines of workflow tools, reduced to the output that each tool parses.

#### skypilot-nodes
sinfo -h --Node -o '%N\x1f%t\x1f%G\x1f%c\x1f%m\x1f%P'
sleeper -w node1 --gres gpu:1 --mem 1G
scontrol show node -o | fields NodeName CPUAlloc CPUTot AllocMem RealMemory
scontrol show node node1 | fields CfgTRES AllocTRES | grep -o 'gres/gpu=[0-9]*'

#### skypilot-node-address
address=$(scontrol show node=node2 | grep NodeAddr= | awk -F= '{print $2}' | awk '{print $1}')
getent ahostsv4 "$address" | awk '{print $1; exit}'

#### skypilot-partitions-and-config
scontrol show partitions -o | fields PartitionName Default MaxTime DefaultTime Nodes State TotalNodes TotalCPUs
scontrol show config | grep -cE '^ProctrackType\s*=\s*proctrack/\w+'
scontrol show config | grep -i ^SelectTypeParameters | grep -o MEMORY

#### skypilot-queue
sleeper -J sky -w node1 --gres gpu:1
# Slurm 23.02 changed `gres:` to `gres/`.
squeue -h --states=running,completing -o '%i\x1f%j\x1f%u\x1f%N\x1f%b' | sed 's,gres/,gres:,'
squeue -h --nodelist node2 -o %b
squeue --me -h -o %i --states pending,running,configuring,completing,suspended --name sky
squeue --me -h -o %i --states completed,cancelled,failed,node_fail --name sky
squeue -h --jobs "$J" --states all -o %r
squeue -h -p "$PARTITION" --states=pending -o %i
squeue -h --only-job-state --jobs "$J" -o %T || squeue -h --jobs "$J" -o %T

#### skypilot-provision
cat >job.sh <<'END'
#!/bin/bash
#SBATCH --job-name=sky-provision
#SBATCH --output=log-%j
#SBATCH --error=log-%j
#SBATCH --nodes=2
#SBATCH --wait-all-nodes=1
#SBATCH --no-requeue
#SBATCH --cpus-per-task=2
#SBATCH --mem=1024M
#SBATCH --gres=gpu:2
trap 'srun --overlap --nodes=2 hostname | sort >cleaned; exit 0' TERM
srun --nodes=2 mkdir -p runtime
touch started
while :; do sleep 0.2; done
END
submit --partition="$PARTITION" job.sh
await '[ -e started ]'
scancel --name sky-provision --signal TERM --full
finish
cat cleaned

#### skypilot-run
sleeper -N2 -c2 --gres gpu:2
cat >driver <<'END'
job=$SLURM_JOB_ID
unset "${!SLURM_@}"
srun --export=ALL --quiet --unbuffered --kill-on-bad-exit --jobid=$job --job-name=sky-1 --ntasks-per-node=1 --nodes=2 \
    --cpus-per-task=1 --mem=0 --gpus-per-node=1 --exclusive bash -c 'variables SLURM_PROCID SLURM_NNODES CUDA_VISIBLE_DEVICES' | sort
END
status timeout 40 srun --unbuffered --quiet --overlap --jobid="$J" --nodelist=node1 --nodes=1 --ntasks=1 bash driver

#### skypilot-stop-step
submit -o /dev/null --wrap 'srun --overlap --jobid=$SLURM_JOB_ID --nodes=1 --ntasks=1 --job-name=keeper sh -c "touch started; exec sleep 300"; true'
await '[ -e started ]'
scontrol -o show step "$J" | grep -w Name=keeper | fields StepId Name
scancel --signal TERM "$J.0" || exit
finish

#### skypilot-probe
status srun --immediate=10 --time=00:00:30 bash -c 'echo probed'
srun --help 2>&1 | grep -c '\[pyxis\]'

#### dstack-cluster
verdict scontrol ping
sinfo -h -o %P
scontrol show -o node | fields NodeName Arch CPUTot RealMemory Gres Partitions NodeHostName

#### dstack-job
submit <<END
#!/bin/sh
#SBATCH --job-name=dstack
#SBATCH --output=/dev/null
#SBATCH --no-requeue
#SBATCH --partition=$PARTITION
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --mem=512M
#SBATCH --gres=gpu:1
srun --cpus-per-task=2 sleep 300
END
reach RUNNING
squeue -j "$J" -h -o %P
scontrol show -o node="$(squeue -j "$J" -h -o %N)" | fields NodeName
status scancel "$J"

#### dstack-job-state
held
status squeue -j "$J" --only-job-state -h -o %T

#### nextflow-task
cat >.command.run <<END
#!/bin/bash
#SBATCH -J nf-align_(1)
#SBATCH -o $PWD/.command.log
#SBATCH --no-requeue
#SBATCH --signal B:USR2@30
#SBATCH -c 2
#SBATCH -t 01:00:00
#SBATCH --mem 100M
#SBATCH -p $PARTITION
echo "\$SLURM_JOB_NAME"
until [ -e stop ]; do sleep 0.2; done
END
J=$(sbatch .command.run | sed -n 's/^Submitted batch job //p')
poll() { squeue --noheader -o '%i %t' -t all -p "$PARTITION" -u root | grep "^$J "; }
await '[ -s .command.log ]'
poll
touch stop
ended
poll
cat .command.log

#### parsl-status
verdict sacct -X
sleeper
reach RUNNING
first=$J
held
reach PENDING
sacct -X --noheader --format=jobid,state%20 --job "$first,$J"
squeue --noheader --format='%i %t' --job "$first,$J,99999" | sort
status scancel --clusters=firefly "$first" "$J"

#### parsl-launcher
batch --nodes=2 --time=10 --ntasks-per-node=1 --exclusive <<'END'
variables SLURM_CPUS_ON_NODE SLURM_JOB_NUM_NODES
srun --ntasks 2 -l hostname | sort
srun --exclusive --nodes 2 -l hostname | sort
END

#### snakemake-status
since=$(date -d '2 days ago' +%Y-%m-%dT%H:00)
submit --job-name run-uuid --output 'log-%j' --export=ALL --comment rule_a -p "$PARTITION" -t 5 --mem 500 --ntasks=1 \
    --cpus-per-task=1 -w node1 -D "$PWD" --wrap='srun -n1 --cpu-bind=q --cpus-per-task=1 --nodes=1 false'
ended
sacct -X --parsable2 --clusters all --noheader --format=JobIdRaw,State --starttime "$since" --endtime now --name run-uuid
squeue '--format=%i|%T' --states=all --noheader --name run-uuid
sacct -j "$J" -n -X -o nodelist%-256
verdict sacct -j "$J.0" --format=Reason --noheader
verdict sacct --name=run-uuid --parsable2 --noheader --format=JobID,JobName,Comment,Elapsed,TotalCPU,NNodes,NCPUS,MaxRSS,ReqMem
held
status scancel "$J" --clusters=all

#### snakemake-site
scontrol show config | grep -cE '^(MinJobAge\s*= [0-9]+ sec|MaxArraySize\s*= [0-9]+)$'
sinfo -o %P
sacctmgr -n -s list user root format=account%256 | grep -cw root

#### submitit-status
submit --array=0-1%2 --wckey=submitit --signal=USR2@90 --time=5 -w node1 -o /dev/null --wrap true
array=$J
ended
sleeper -w node2
reach RUNNING
sacct -o JobID,State,NodeList --parsable2 -j "$array" -j "$J" | grep -v '\.' | sort

#### submitit-states-while-starting
for _ in 1 2 3 4 5; do
    submit -o /dev/null --wrap true
    await "states | tee -a seen | grep -q COMPLETED"
done
grep -vxE 'PENDING|RUNNING|COMPLETING|COMPLETED|' seen | sort -u

#### dask-worker-files
submit -J dask-worker -e 'worker-%J.err' -o 'worker-%J.out' -n 1 --cpus-per-task=1 --mem=954M -t 00:30:00 --wrap true
finish
ls
