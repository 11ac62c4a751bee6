# Cancellation, signals, limits and requeueing.

#### cancel-running
sleeper
status scancel "$J"
ended
sacct -nXP -o State,ExitCode -j "$J"

#### cancel-pending
held
status scancel "$J"
finish

#### cancel-message-in-output
submit -o out -w node1 --wrap 'touch started; sleep 300'
await '[ -e started ]'
scancel "$J"
ended
grep -o 'JOB .* CANCELLED AT' out

#### cancel-finished-or-unknown
submit -o /dev/null --wrap true
ended
status scancel "$J"
status scancel 99999

#### cancel-by-filter
sleeper -J running
held -J a
held -J b
scancel --name a
squeue -h -o %j | sort
scancel -u root -t PENDING
squeue -h -o %j
scancel --me -p "$PARTITION"
await '[ -z "$(squeue -h)" ]'

#### cancel-grace-under-a-shell
cat >program <<'END'
trap 'sleep 2; echo saved >>log; exit' TERM
touch started
while :; do sleep 0.2; done
END
submit -o /dev/null --wrap 'bash program; echo done'
await '[ -e started ]'
scancel "$J"
outcome
cat log

#### cancel-after-a-trap
cat >program.py <<'END'
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), sys.exit()))
open("started", "w")
time.sleep(300)
END
printf '%s\n' '#!/bin/bash' 'trap "kill \$!; wait; echo trap >>log" TERM' 'python3 program.py & wait' 'echo published >>log' >script
submit -o /dev/null script
await '[ -e started ]'
scancel "$J"
outcome
cat log

#### cancel-grace-of-a-step
cat >program <<'END'
trap 'sleep 2; echo saved >>log; exit' TERM
touch started-$SLURM_PROCID
while :; do sleep 0.2; done
END
submit -N2 -o /dev/null --wrap 'srun bash program'
await '[ -e started-0 -a -e started-1 ]'
scancel "$J"
outcome
cat log

#### cancel-step
printf '#!/bin/bash\nsrun sh -c "touch started; exec sleep 300"\necho "exit $?"\n' >job.sh
submit -o out -e err job.sh
await '[ -e started ]'
scancel "$J.0" || exit
finish
cat out

#### signal-recipients
cat >job.sh <<'END'
#!/bin/bash
trap 'echo script >>log' USR1
srun bash -c 'trap "echo task >>log" USR1; touch started; until [ -e stop ]; do sleep 0.2; done' &
until [ -e stop ]; do sleep 0.2; done
wait
END
submit -o /dev/null job.sh
await '[ -e started ]'
scancel --signal USR1 "$J"
await 'grep -qs task log'
scancel --batch -s SIGUSR1 "$J"
await 'grep -qs script log'
touch stop
finish
cat log

#### signal-full
submit -o /dev/null --wrap 'trap "touch caught; exit 0" TERM; touch started; while :; do sleep 0.2; done'
await '[ -e started ]'
status scancel --full --signal TERM "$J"
finish
ls caught

#### signal-before-time-limit
timeout=200
batch -t 2 --signal USR1@110 <<<'srun bash -c "trap \"echo warned; exit\" USR1; while :; do sleep 0.2; done"'

#### signal-script-before-time-limit
timeout=200
batch -t 2 --signal B:USR2@110 <<<'trap "echo warned; exit 9" USR2; sleep 300 & wait'

#### time-limit
timeout=200
submit -t 0:05 -o out --wrap 'sleep 300'
finish
grep -o 'DUE TO TIME LIMIT' out

#### out-of-memory-state
[ -d /sys/fs/cgroup/memory ] || exit 77
submit --mem 50M -o out --wrap "python3 -c 'b\"a\" * (400 << 20)'"
finish
squeue -h -t all -j "$J" -o '%t %T'

#### out-of-memory-message
[ -d /sys/fs/cgroup/memory ] || exit 77
submit --mem 50M -o out --wrap "srun python3 -c 'b\"a\" * (400 << 20)'"
ended
grep -qiE 'oom.kill|out.of.memory' out && echo explained

#### failure-is-not-retried
batch --requeue <<<'echo attempt >>log; exit 1'
cat log

#### requeue-from-script
batch --open-mode append <<'END'
echo "$SLURM_JOB_ID ${SLURM_RESTART_COUNT:-0}"
[ -e once ] || { touch once; scontrol requeue "$SLURM_JOB_ID" && sleep 300; }
END
scontrol show job "$J" | fields Restarts

#### requeue-then-exit
batch --open-mode append <<'END'
trap '' TERM
echo attempt
[ -e once ] || { touch once; scontrol requeue "$SLURM_JOB_ID"; exit 1; }
END

#### requeue-truncates-output
batch <<'END'
echo "attempt ${SLURM_RESTART_COUNT:-0}"
[ -e once ] || { touch once; scontrol requeue "$SLURM_JOB_ID" && sleep 300; }
END

#### requeue-array-task
submit -a 0-1 -o /dev/null --wrap 'echo $SLURM_ARRAY_TASK_ID ${SLURM_RESTART_COUNT:-0} >>log
    if [ $SLURM_ARRAY_TASK_ID = 1 ] && mkdir once; then scontrol requeue ${SLURM_ARRAY_JOB_ID}_1 && sleep 300; fi'
finish
sort log

#### requeue-finished-job
submit -o /dev/null --wrap 'echo attempt >>log'
ended
scontrol requeue "$J" || exit
await '[ "$(wc -l <log)" = 2 ]'
finish

#### requeue-hold
sleeper
scontrol requeuehold "$J" || exit
await "[ \"\$(squeue -h -j $J -o %T)\" = PENDING ]"
touch stop
status scontrol release "$J"
finish

#### requeue-refused
sleeper --no-requeue
status scontrol requeue "$J"
status scontrol requeue 99999
squeue -h -o %T

#### hold-and-release
submit --begin now+5 -o /dev/null --wrap true
scontrol uhold "$J" || exit
squeue -h -o '%T %r'
status scontrol release "$J"
finish

#### hold-running-job
sleeper
status scontrol hold "$J"
squeue -h -o %T
touch stop
finish

#### suspend-and-resume
sleeper
scontrol suspend "$J" || exit
reach SUSPENDED
status scontrol resume "$J"
touch stop
finish
