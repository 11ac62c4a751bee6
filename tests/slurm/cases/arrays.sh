# Job arrays and dependencies.

#### array-variables
submit -a 2-6:2 -o 'out-%A-%a' --wrap 'env | grep ^SLURM_ARRAY_ | sort | xargs'
finish
grep '' out-*

#### array-default-output
submit -a 1,3 --wrap 'echo $SLURM_ARRAY_TASK_ID'
ended
grep '' slurm-*

#### array-states
submit -a 0-2 -o /dev/null --wrap 'exit $SLURM_ARRAY_TASK_ID'
ended
sacct -nXP -o JobID,State,ExitCode -j "$J" | sort
sacct -nXP -o JobID,State -j "${J}_1"

#### array-distinct-job-ids
submit -a 0-2 -o 'out-%a' --wrap 'echo $SLURM_JOB_ID'
ended
sort -u out-* | wc -l

#### array-limit
submit -a 0-2%1 -o /dev/null --wrap 'mkdir lock && sleep 1 && rmdir lock'
finish

#### array-wait
status sbatch -W -a 0-2 -o /dev/null --wrap 'exit $SLURM_ARRAY_TASK_ID'

#### array-pending-in-squeue
held -a 0-3%2
squeue -h -o '%i %T'
squeue -h -r -o '%i %F %K'

#### array-pending-in-sacct
held -a 0-3
reach PENDING
sacct -nXP -o JobID,State -j "$J"

#### array-cancel-tasks
held -a 0-4
scancel "${J}_1" "${J}_[3-4]"
squeue -h -r -o %i
scancel "$J"
outcome

#### array-update-limit
held -a 0-3%1
status scontrol update JobId="$J" ArrayTaskThrottle=2
squeue -h -o %i

#### dependency-afterok
sleeper
submit -d "afterok:$J" -o out --wrap 'ls stop'
await "[ \"\$(squeue -h -j $J -o %r)\" != None ]"
squeue -h -j "$J" -o '%T %r %E'
touch stop
finish
cat out

#### dependency-never-satisfied
submit -o /dev/null --wrap 'sleep 1; false'
submit -d "afterok:$J" --wrap true
await "! squeue -h -t all -j $J -o %r | grep -qxE 'None|Dependency'"
squeue -h -t all -j "$J" -o '%T %r'

#### dependency-kill-on-invalid
submit -o /dev/null --wrap 'sleep 1; false'
submit -d "afterok:$J" --kill-on-invalid-dep=yes --wrap 'touch ran'
outcome
ls

#### dependency-afternotok-and-afterany
submit -o /dev/null --wrap 'sleep 1; touch first; false'
first=$J
for kind in afternotok afterany; do submit -d "$kind:$first" -o /dev/null --wrap 'ls first'; finish; done

#### dependency-after-start
held
first=$J
submit -d "after:$first" -o /dev/null --wrap true
await "[ \"\$(squeue -h -j $J -o %r)\" = Dependency ]"
scancel "$first"
finish
sleeper
submit -d "after:$J" -o /dev/null --wrap true
finish

#### dependency-after-delay
sleeper
submit -d "after:$J+10" --wrap true
await "[ \"\$(squeue -h -j $J -o %r)\" != None ]"
squeue -h -j "$J" -o %T

#### dependency-aftercorr
submit -a 0-1 -o /dev/null --wrap '[ $SLURM_ARRAY_TASK_ID = 0 ] || until [ -e stop ]; do sleep 0.2; done'
submit -a 0-1 -d "aftercorr:$J" -o /dev/null --wrap 'touch ran-$SLURM_ARRAY_TASK_ID'
await '[ -e ran-0 ]'
ls
touch stop
finish

#### dependency-all-of-several
submit -o /dev/null --wrap 'touch a'
a=$J
submit -o /dev/null --wrap 'sleep 2; touch b'
b=$J
submit -d "afterok:$a:$b" -o /dev/null --wrap 'ls a b'
colon=$J
submit -d "afterok:$a,afterany:$b" -o /dev/null --wrap 'ls a b'
finish "$colon"
finish

#### dependency-any-of-several
held
first=$J
submit -o /dev/null --wrap 'sleep 1'
submit -d "afterok:$first?afterok:$J" -o /dev/null --wrap true
finish

#### dependency-on-array
submit -a 0-1 -o /dev/null --wrap 'sleep $SLURM_ARRAY_TASK_ID; touch task-$SLURM_ARRAY_TASK_ID'
array=$J
submit -d "afterok:${array}_1" -o /dev/null --wrap 'ls task-1'
finish
submit -d "afterok:$array" -o /dev/null --wrap 'ls task-0 task-1'
finish

#### dependency-singleton
for i in 1 2 3; do submit -J single -d singleton -o /dev/null --wrap "mkdir lock && sleep 1 && echo $i >>order && rmdir lock"; done
finish
cat order

#### dependency-without-kind
submit -o /dev/null --wrap 'sleep 1; touch first; false'
submit -d "$J" -o /dev/null --wrap 'ls first'
finish

#### dependency-unknown-job
verdict sbatch -d afterok:99999 --wrap true
