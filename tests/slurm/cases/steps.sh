# `srun`, on its own and as a step of a job.

#### srun-streams
status srun sh -c 'echo out; echo err >&2' 2>err
grep -x err err

#### srun-exit-code
status srun sh -c 'exit 5'
status srun -n2 sh -c 'exit $((SLURM_PROCID * 3))'

#### srun-killed-by-signal
status srun sh -c 'kill -KILL $$'

#### srun-command-not-found
status srun no-such-command

#### srun-standard-input
printf 'a\nb\n' | srun cat

#### srun-input-to-all-tasks
echo line | timeout 30 srun -N2 cat

#### srun-binary-data
seq 30000 | gzip -n >data
timeout 30 srun --unbuffered cat <data | cmp - data && echo same

#### srun-label
srun -l -N2 hostname | sort

#### srun-output-files
status srun -N2 -o 'task-%t-%N.out' -e 'task-%t.err' sh -c 'echo out; echo err >&2'
grep '' task-*

#### srun-pty
script -qec 'srun --pty sh -c "test -t 0 && echo terminal; exit 4"' /dev/null >out </dev/null
echo "exit $?"
grep -ao terminal out

#### srun-immediate
sleeper -N2 --exclusive
status timeout 30 srun --immediate=2 true
squeue -h -t pending

#### srun-kill-on-bad-exit
verdict timeout 40 srun -K -n2 sh -c '[ $SLURM_PROCID = 0 ] && exit 3; sleep 30; touch survived'
ls

#### srun-terminated
srun sh -c 'echo $SLURM_JOB_ID >id; exec sleep 300' &
await '[ -s id ]'
kill -TERM $!
# In Slurm, a race decides between these two states.
outcome "$(cat id)" | grep -cxE 'FAILED|CANCELLED'

#### srun-hangup
srun sh -c 'echo $SLURM_JOB_ID >id; exec sleep 300' &
await '[ -s id ]'
kill -HUP $!
ended "$(cat id)"
echo ended

#### srun-terminated-while-pending
sleeper -N2 --exclusive
srun -J waiting true &
await '[ -n "$(squeue -h -n waiting)" ]'
kill -TERM $!
await '[ -z "$(squeue -h -n waiting)" ]'

#### srun-cancelled
srun sh -c 'echo $SLURM_JOB_ID >id; exec sleep 300' &
await '[ -s id ]'
scancel "$(cat id)"
status wait $!

#### srun-into-running-job
sleeper -N2
status timeout 30 srun --jobid "$J" --overlap -N1 -n1 -w node2 sh -c 'hostname; echo $SLURM_JOB_ID'

#### salloc-command
status timeout 30 salloc -N2 sh -c 'srun hostname | sort'

#### tasks-uneven
batch -N2 -n3 <<<'variables SLURM_NTASKS SLURM_TASKS_PER_NODE; srun -l hostname | sort'

#### tasks-uneven-without-script
srun -N2 -n3 -l hostname | sort

#### tasks-spread-by-cpus
batch -n2 -c2 <<<'variables SLURM_NNODES; srun hostname | sort'
batch -n4 <<<'variables SLURM_NNODES; srun hostname | sort'

#### tasks-three-without-node-count
batch -n3 <<<'variables SLURM_NNODES SLURM_NTASKS; srun hostname | wc -l'

#### tasks-cyclic
srun -N2 -n4 --distribution cyclic -l hostname | sort

#### nodes-range
batch -N 1-2 <<<'variables SLURM_NNODES'

#### nodes-included-and-excluded
srun -w node2 hostname
srun -x node1 hostname
srun -w 'node[1-2]' hostname | sort

#### nodes-shared-by-two-node-jobs
sleeper -N2
timeout=15
batch -N2 <<<'echo beside'

#### nodes-shared-with-gpu-counts
sleeper -N2 --gres gpu:1 --mem 100M
squeue -h -o %C
sinfo -h -N -o "%N %t %C"
batch -N2 --gres gpu:1 --mem 200M <<'END'
variables SLURM_JOB_CPUS_PER_NODE SLURM_MEM_PER_NODE SLURM_JOB_GPUS
srun bash -c "variables SLURM_PROCID SLURM_CPUS_ON_NODE SLURM_GPUS_ON_NODE" | sort
srun --mem 300M true || echo refused
srun --gres gpu:2 true || echo refused
END
sacct -nXP -j "$J" -o AllocTRES | tr , "\n" | grep -v ^billing

#### nodes-shared-without-gpus
sleeper -N2 --gres none
batch -N2 --gpus 0 <<<"srun bash -c 'variables SLURM_GPUS_ON_NODE'"
sacct -nXP -j "$J" -o NCPUS

#### step-subsets
batch -N2 --ntasks-per-node 2 <<'END'
srun hostname | wc -l
srun -N2 -n2 --ntasks-per-node 1 hostname | sort
srun -N1 -n2 -w node2 hostname
END

#### step-one-task-per-node
batch -N2 -c2 <<<'srun --ntasks-per-node 1 hostname | sort'

#### step-more-tasks-than-requested
batch -N1 -c2 <<<'srun -n2 -c1 echo task'

#### step-exit-code
batch -n2 <<<'srun sh -c "exit \$((SLURM_PROCID + 4))"; echo "exit $?"'

#### step-too-large
batch -n1 --mem 100M <<'END'
for option in -N2 -n8 -c8 --mem=1G --gres=gpu:1; do
    timeout 20 srun $option true && echo "$option accepted" || echo "$option refused"
done
END

#### step-waits-for-cpus
batch -n1 <<'END'
srun sh -c 'touch first; sleep 2; echo first' &
until [ -e first ]; do sleep 0.1; done
srun echo second
wait
END

#### step-with-all-cpus
batch -N1 -n2 <<'END'
srun -n1 -c2 sh -c 'touch first; sleep 2; echo first' &
until [ -e first ]; do sleep 0.1; done
srun -n1 -c1 --exact echo second
wait
END

#### step-overlap
batch -n1 --mem 1G <<'END'
srun sh -c 'touch first; until [ -e second ]; do sleep 0.2; done' &
until [ -e first ]; do sleep 0.1; done
srun --overlap touch second
wait
END

#### step-nested
batch -n1 --mem 1G <<<'timeout 30 srun srun --overlap echo nested'

#### step-cpus-variable
batch -c2 <<<'srun -n1 -c1 bash -c "variables SLURM_CPUS_PER_TASK"; srun -c2 bash -c "variables SLURM_CPUS_PER_TASK"'

#### step-memory-limit
[ -d /sys/fs/cgroup/memory ] || exit 77
batch --mem 1G <<'END'
srun --mem 50M python3 -c 'b"a" * (400 << 20)' || echo killed
srun python3 -c 'b"a" * (400 << 20)' && echo completed
END

#### step-time-limit
timeout=200
batch <<<'srun --time 0:02 sleep 170; echo "exit $?"'

#### step-working-directory
mkdir a b
batch <<<'cd a; srun pwd; srun --chdir "$SLURM_SUBMIT_DIR/b" pwd'

#### step-output-append
echo old | tee inherited own >truncated
batch --open-mode append <<<'srun -o inherited echo new'
batch <<<'srun -o own --open-mode append echo new; srun -o truncated echo new'
grep '' inherited own truncated

#### step-output-patterns
batch -n2 <<<'srun true; srun -o step-%j-%s-%t echo task; srun -n1 -o step-%J echo task'
ls step-*

#### step-input-none
batch <<<'printf "a\nb\n" | while read -r line; do srun --input none echo "$line"; done'

#### step-multi-prog
printf '0 echo first\n1 echo second %%t\n' >programs
batch -n2 <<<'srun --multi-prog programs | sort'

#### step-binding-options
batch -n1 <<<'srun --cpu-bind=none --mpi=none --wait=60 --kill-on-bad-exit=1 --exact --quiet echo ran'

#### step-input-variables
batch -N2 --exclusive <<'END'
SLURM_NTASKS_PER_NODE=2 srun hostname | sort
SLURM_NTASKS=1 SLURM_NNODES=1 srun hostname
SLURM_JOB_NUM_NODES=1 srun hostname
SLURM_LABELIO=1 srun -N1 hostname
A=1 SLURM_EXPORT_ENV=NONE srun -N1 /bin/sh -c 'echo ${A-unset}'
SLURM_KILL_BAD_EXIT=1 timeout 40 srun sh -c '[ $SLURM_PROCID = 0 ] && exit 3; sleep 30; echo survived'
true
END

#### step-overlap-variable
SLURM_OVERLAP=1 batch -n1 --mem 1G <<'END'
srun sh -c 'touch first; until [ -e second ]; do sleep 0.2; done' &
until [ -e first ]; do sleep 0.1; done
srun touch second
wait
END

#### step-inherits-counts
batch -N2 -n2 --exclusive <<<'srun -N1 hostname; srun -w node2 hostname | sort'

#### step-inherits-export
batch --export NONE <<<'export A=1; srun /bin/sh -c "echo \${A-unset}"; srun --export ALL /bin/sh -c "echo \$A"'

#### step-overrides-task-count
batch -N2 -n4 <<<'srun --ntasks-per-node 1 hostname | sort'

#### step-wait
batch -N2 <<<'srun --wait 1 sh -c "[ \$SLURM_PROCID = 0 ] || { sleep 30; echo survived; }" || echo ended'

#### step-gpu-binding
batch -n2 --gres gpu:2 <<'END'
for binding in single:1 single:2 per_task:1; do
    srun --gpu-bind $binding bash -c 'variables SLURM_PROCID CUDA_VISIBLE_DEVICES' | sort
done
END

#### step-fills-cpus
batch -N2 --exclusive <<<'srun -c1 hostname | sort'

#### step-derived-exit-code
batch -n1 <<<'srun sh -c "exit 3"; srun sh -c "exit 77"; srun sh -c "kill -KILL \$\$"; srun true'
sacct -nXP -j "$J" -o DerivedExitCode

#### srun-joins-job-of-variable
sleeper -N2
SLURM_JOB_ID=$J timeout 30 srun --overlap -N1 -n1 printenv SLURM_JOB_ID | grep -cx "$J"
