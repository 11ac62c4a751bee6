# Functions for the cases. Each case runs in an empty directory, alone on its cluster.

# Seconds that `await` waits. Cases that run into a time limit raise it, because Slurm counts in minutes.
timeout=60

# await CONDITION: ends the case if the condition stays false.
await() {
    local deadline=$((SECONDS + timeout))
    until eval "$1"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "timeout: $1"; exit; }
        sleep 0.3
    done
}

# submit SBATCH-ARGUMENTS...: sets J to the job's ID, or ends the case.
submit() { J=$(sbatch --parsable "$@") || { echo "sbatch refused: $*"; exit; }; }

# states [JOB]: the states in `sacct`, which lags behind `squeue` in Slurm.
states() { sacct -nXP -o State -j "${1:-$J}" | cut -d ' ' -f 1 | sort -u | xargs; }

# recorded JOB: Slurm writes a job's name and resources to its database up to 5 s late, even after the job's end.
recorded() {
    [ "$SCHEDULER" = slurm ] || return 0
    ! squeue -h -t all -j "$1" -o "%A|$PARTITION" | grep -qvxFf <(sacct -nXP -j "$1" -o JobIDRaw,Partition)
}

# reach STATE
reach() { await "[ \"\$(states)\" = $1 ] && recorded $J"; }

# ended [JOB]: waits until the job has left the queue and its accounting records are final.
ended() {
    local job=${1:-$J}
    await "! squeue -h -o %F | grep -qx $job && recorded $job"
    await "! sacct -nP -o State -j $job | grep -qE 'PENDING|RUNNING|REQUEUED|COMPLETING' && [ -n \"\$(states $job)\" ]"
}

# finish [JOB]: waits for the end, then prints the state and the exit code.
finish() { ended "$@"; sacct -nXP -o State,ExitCode -j "${1:-$J}" | sort; }

# outcome [JOB]: the same without the exit code.
outcome() { ended "$@"; states "$@"; }

# batch SBATCH-OPTIONS... <SCRIPT: runs a Bash script, then prints its state, exit code and standard output.
batch() {
    { echo '#!/bin/bash'; cat; } >job.sh
    submit -o out -e err "$@" job.sh
    finish
    cat out
    cat err >&2
}

# sleeper SBATCH-OPTIONS...: starts a job that runs until the file `stop` exists.
sleeper() {
    submit -o /dev/null "$@" --wrap 'touch started-$SLURM_JOB_ID; until [ -e stop ]; do sleep 0.2; done'
    await "[ -e started-$J ] && [ \"\$(squeue -h -j $J -o %T)\" = RUNNING ]"
}

held() { submit --hold -o /dev/null "$@" --wrap true; }

# status COMMAND...: also prints the exit code.
status() { "$@"; echo "exit $?"; }

# verdict COMMAND...: prints only whether the command succeeded.
verdict() { if "$@" >&2; then echo accepted; else echo refused; fi; }

# fields KEY... <OUTPUT-OF-SCONTROL
fields() {
    local text key
    text=$(tr ' ' '\n')
    for key in "$@"; do grep "^$key=" <<<"$text" || echo "$key is missing"; done
}

# variables NAME...: prints them on one line, so that the lines of several tasks can be sorted.
variables() {
    local name line=
    for name in "$@"; do line+="$name=${!name-<unset>} "; done
    echo "$line"
}
export -f variables

# shape <TEXT: hides the values of numbers.
shape() { sed -E 's/[0-9]/9/g'; }

# build_mpi_program: compiles mpi/program.c into the current directory.
build_mpi_program() {
    # The nodes have no RDMA devices, and probing for them takes seconds.
    export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,vader,tcp
    mpicc -o program "$CORPUS/mpi/program.c"
}
