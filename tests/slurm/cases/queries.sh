# `squeue`, `sinfo`, `sacct`, `scontrol` and `sacctmgr`.

#### squeue-default
squeue
held -J name
squeue

#### squeue-running-job
sleeper -J name -w node2 -c2 -t 10 --mem 1G --comment text
squeue -o '%i|%A|%j|%u|%P|%t|%T|%D|%C|%N|%R|%r|%l|%m|%k|%Z'

#### squeue-times
sleeper -t 5
squeue -h -o '%M %L %V %S %e' | shape

#### squeue-widths
held -J a-long-job-name
squeue -o '%.8i %.6j %10T|%.3t %5D|'

#### squeue-long-format
held -J name
squeue -O JobID,Name:10,State,NumNodes:6,Reason

#### squeue-filters
sleeper -J first -w node1
held -J second
for filter in '-t PD' '-t running' '-n first,second' '-w node1' '-w node2' '-u nobody' --me "-p $PARTITION" "-j $J"; do
    echo "$filter: $(squeue -h $filter -o %j | sort | xargs)"
done

#### squeue-sort
for name in b c a; do held -J $name; done
squeue -h -S j -o %j | xargs
squeue -h --sort=-i -o %j | xargs

#### squeue-waiting-for-resources
sleeper -N2 --exclusive
submit --wrap true
await "[ \"\$(squeue -h -j $J -o %r)\" != None ]"
squeue -h -j "$J" -o '%t %r %R [%N]'

#### squeue-finished-job
submit -o /dev/null --wrap 'exit 1'
ended
status squeue -h -j "$J" -o %T
squeue -h -j "$J" -t all -o %T

#### squeue-unknown-job
status squeue -h -j 99999 2>&1

#### squeue-steps
submit -o /dev/null --wrap 'srun -J inner sh -c "touch started; sleep 300"'
await '[ -e started ]'
squeue -h -s -j "$J" -o '%i %j' | sort

#### squeue-clusters
held
squeue -M all -o '%i %T'
squeue -h --clusters firefly -o '%i %T'

#### squeue-json
sleeper -J name -w node1
# Slurm 23.02 made the state a list.
squeue --json | jq -c ".jobs[] | select(.job_id == $J) | [.job_id, .name, ([.job_state] | flatten[0]), .partition, .nodes, .user_name]"

#### sinfo-default
sinfo

#### sinfo-nodes
sinfo -N

#### sinfo-summary
sinfo -s

#### sinfo-allocation
sleeper -w node1
sinfo -h -N -o '%N %t %T %C'
sleeper -w node2 --exclusive
sinfo -h -N -o '%N %t %T %C'

#### sinfo-filters
sinfo -h -p "$PARTITION" -o '%R %a %l %D %F'
sinfo -h -n node2 -o '%n %c %G'
sinfo -h -t idle -o %D

#### sinfo-long-format
sleeper -w node1 --gres gpu:1
sinfo -h -N -O NodeHost,StateLong,CPUsState,Gres

#### version
for command in sbatch srun sinfo; do $command --version | grep -cE '^slurm(-wlm)? [0-9]+\.[0-9]+'; done

#### sacct-default
submit -J name -o /dev/null --wrap true
ended
sacct -X -j "$J" -o JobID,JobName,Partition,AllocCPUS,State,ExitCode
sacct -j "$J" | head -n 2

#### sacct-steps
submit -J name -o /dev/null --wrap 'srun true; srun -J second sh -c "exit 2"; true'
ended
sacct -P -j "$J" -o JobID,JobName,State,ExitCode

#### sacct-step-resources
submit -N2 -n4 -o /dev/null --wrap 'srun true; srun -N1 -n1 -c2 -w node2 true'
ended
sacct -P -j "$J" -o JobID,User,Partition,NNodes,NodeList | grep '\.' | sed 's/\[1-2]/1,node2/'
sacct -nP -j "$J" -o JobID,NTasks,AllocCPUS | grep '\.[0-9]'

#### sacct-steps-of-running-job
submit -o /dev/null --wrap 'srun true; touch started; sleep 600'
await '[ -e started ]'
reach RUNNING
sleep 6
sacct -nP -j "$J" -o JobID,State

#### sacct-fields
submit -J name -N2 -t 10 --mem 1G --comment text -o /dev/null --wrap true
ended
sacct -XP -j "$J" -o JobIDRaw,User,NNodes,ReqCPUS,NodeList,Timelimit,ReqMem,WorkDir,Comment,Cluster

#### sacct-cpus-of-two-nodes
submit -N2 -o /dev/null --wrap true
ended
sacct -nXP -j "$J" -o NCPUS

#### sacct-times
submit -o /dev/null --wrap true
ended
sacct -nXP -j "$J" -o Submit,Start,End,Elapsed,ElapsedRaw,CPUTime | shape

#### sacct-tres
submit --gres gpu:1 --mem 1G -o /dev/null --wrap true
ended
sacct -nXP -j "$J" -o AllocTRES | tr , '\n' | grep -v ^billing

#### sacct-pending
held
reach PENDING
sacct -nXP -j "$J" -o State,Start,End,Elapsed,NodeList

#### sacct-output-styles
submit -J a-long-job-name -o /dev/null --wrap true
ended
sacct -Xp -j "$J" -o jobid,state
sacct -XP --delimiter , -j "$J" -o jobid,state
sacct -X -j "$J" -o jobname,partition%20,state%-12,jobid
sacct -Xb -j "$J"

#### sacct-filters
submit -J filter-a -o /dev/null --wrap true
ended
submit -J filter-b -o /dev/null --wrap false
ended
sacct -nXP -o JobName --name filter-a
sacct -nXP -o JobName --name filter-a,filter-b -s FAILED -S now-1hour -E now+60
sacct -nXP -o JobName --name filter-a -u nobody
sacct -nXP -o JobName --name filter-a -a -S 2020-01-01 -E 2020-01-02

#### sacct-unknown-job
status sacct -nP -j 99999

#### sacct-json
submit -J name -o /dev/null --wrap true
ended
sacct --json -j "$J" | jq -c ".jobs[] | select(.job_id == $J) | [.job_id, .name, ([.state.current] | flatten[0]), .partition, .user]"

#### sstat-running-job
submit -o /dev/null --wrap 'srun sh -c "touch started; sleep 300"'
await '[ -e started ]'
status sstat -nP -j "$J.0" -o JobID

#### scontrol-show-running-job
sleeper -J name -N2 -t 10 --comment text
scontrol show job "$J" | fields JobId JobName UserId JobState Reason Partition TimeLimit NodeList BatchHost NumNodes \
    NumTasks Restarts Requeue WorkDir Comment StartTime EndTime

#### scontrol-show-job-files
printf '#!/bin/sh\ntrue\n' >job.sh
submit -H -o 'out-%j' -e err "$PWD/job.sh"
scontrol -o show job "$J" | fields Command StdOut StdErr JobState Reason
scontrol -o show job "$J" | wc -l

#### scontrol-show-finished-job
submit -o /dev/null --wrap 'exit 3'
ended
scontrol show jobid="$J" | fields JobState ExitCode

#### scontrol-show-array-task
submit -a 4 -o /dev/null --wrap 'touch started; sleep 300'
await '[ -e started ]'
scontrol show job "${J}_4" | fields ArrayJobId ArrayTaskId JobState

#### scontrol-show-unknown
status scontrol show job 99999 2>&1
verdict scontrol show node node9
verdict scontrol show partition missing

#### scontrol-host-lists
scontrol show hostnames 'a[08-10],b,c[1,3]' | xargs
scontrol show hostname 'a[1-2]' | xargs
batch -N2 <<<'scontrol show hostnames'

#### scontrol-compress-host-list
scontrol show hostlist a1,a2,a3,b

#### scontrol-write-script
printf '#!/bin/sh\necho text\n' >job.sh
submit -H job.sh
scontrol write batch_script "$J" -

#### scontrol-update-time-limit
sleeper -t 10
status scontrol update JobId="$J" TimeLimit=20
squeue -h -o %l
scontrol update job "$J" timelimit=+5
squeue -h -o %l

#### scontrol-update-name
held
status scontrol update JobId="$J" JobName=renamed Comment=text
squeue -h -o '%j %k'

#### scontrol-update-dependency
held
submit -d "afterok:$J" -o /dev/null --wrap true
scontrol update JobId="$J" Dependency= || exit
finish

#### scontrol-drain-and-resume
scontrol update NodeName=node1 State=DRAIN Reason=repair || exit
sinfo -h -n node1 -o '%t %T %E'
srun hostname
status scontrol update NodeName=node1 State=RESUME
await '[ "$(sinfo -h -n node1 -o %t)" = idle ]'

#### sacctmgr-cluster
sacctmgr -nP show cluster format=cluster

#### sacctmgr-associations
sacctmgr -nP show assoc where user=root format=cluster,user

#### sacctmgr-qos
verdict sacctmgr -nP show qos format=name
