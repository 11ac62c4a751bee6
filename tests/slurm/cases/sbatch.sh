# Submission: scripts, directives, options and output files.

#### sbatch-message
sbatch -o /dev/null --wrap true

#### sbatch-default-output
submit --wrap 'echo out; echo err >&2'
finish
ls
cat "slurm-$J.out"

#### sbatch-exit-code
batch <<<'exit 3'

#### sbatch-killed-by-signal
batch <<<'kill -KILL $$'

#### sbatch-command-not-found
batch <<<'no-such-command'

#### sbatch-wait
status sbatch -W -o out --wrap 'echo done; exit 7'
cat out

#### sbatch-quiet
status sbatch -Q -o /dev/null --wrap true

#### sbatch-standard-input
submit -o out <<<$'#!/bin/sh\n#SBATCH --time=5\necho piped'
finish
cat out
squeue -h -t all -j "$J" -o '%j %l'

#### sbatch-dev-stdin
submit -o out /dev/stdin <<<$'#!/bin/sh\necho piped'
finish
cat out

#### sbatch-arguments
printf '#!/bin/bash\nprintf "[%%s]\\n" "$@"\n' >job.sh
submit -o out job.sh 'a b' '' --nodes=2 '$HOME'
finish
cat out

#### sbatch-default-names
printf '#!/bin/sh\ntrue\n' >train.sbatch
submit -H ./train.sbatch
squeue -h -j "$J" -o %j
held
squeue -h -j "$J" -o %j

#### sbatch-option-precedence
printf '#!/bin/sh\n#SBATCH -J file -t 5\n#SBATCH --time=7\n#SBATCH --comment=file\ntrue\n' >job.sh
submit -H -J flag job.sh
squeue -h -j "$J" -o '%j %l %k'

#### sbatch-input-variables
printf '#!/bin/sh\n#SBATCH -J file -t 5\ntrue\n' >job.sh
export SBATCH_JOB_NAME=variable SBATCH_TIMELIMIT=9
submit -H job.sh
squeue -h -j "$J" -o '%j %l'
submit -H -t 11 job.sh
squeue -h -j "$J" -o '%j %l'
SBATCH_PARTITION=missing verdict sbatch job.sh

#### sbatch-directive-syntax
cat >job.sh <<'END'
#!/bin/bash

# A comment
#SBATCH --job-name="two words"   # another comment
##SBATCH --nodes=2
# SBATCH --nodes=2
#SBATCH	--time 3
#SBATCH -c2
#SBATCH --comment='a # b'
true
END
submit -H job.sh
squeue -h -j "$J" -o '%j|%D|%l|%C|%k'

#### sbatch-abbreviated-options
held --job=short --part="$PARTITION" --cpus-per-t=2
squeue --nohead --job "$J" --format '%j %C'

#### sbatch-time-formats
for limit in 5 5:00 1:30:00 2-0 1-12 1-2:30 1-2:03:00 UNLIMITED 0; do
    held -t "$limit"
    squeue -h -j "$J" -o "$limit %l"
done

#### sbatch-time-in-seconds
held -t 1:30
squeue -h -j "$J" -o %l

#### sbatch-memory-units
for size in 100 100M 2G 2GB 1500m 2048K; do
    held --mem "$size"
    squeue -h -j "$J" -o "$size %m"
done

#### sbatch-output-patterns
submit -J name -w node1 -o '%x-%j-%u-%N-%%.out' -e '%x.%j.err' --wrap 'echo out; echo err >&2'
finish
grep '' -- *

#### sbatch-output-padding
submit -a 7 -o 'task-%3a.out' --wrap true
finish
ls

#### sbatch-open-mode
echo old | tee truncated >appended
submit -o truncated --wrap 'echo new'
ended
submit -o appended --open-mode=append --wrap 'echo new'
ended
grep '' appended truncated

#### sbatch-missing-output-directory
submit -o missing/out --wrap 'touch ran'
outcome
ls

#### sbatch-input-file
echo line >in
batch --input in <<<'cat'

#### sbatch-chdir
mkdir sub
submit -D sub -o out --wrap 'pwd; echo $SLURM_SUBMIT_DIR'
finish
cat sub/out

#### sbatch-begin
submit --begin now+1hour --wrap true
await "[ \"\$(squeue -h -j $J -o %r)\" != None ]"
squeue -h -j "$J" -o '%T %r'
submit --begin now+3 -o out --wrap 'echo ran'
finish

#### sbatch-test-only
status sbatch --test-only -w node1 --wrap true 2>&1
squeue -h

#### sbatch-test-only-impossible
verdict sbatch --test-only -c 64 --wrap true

#### sbatch-clusters
sbatch -H --clusters firefly --wrap true
sbatch -H --parsable -M firefly --wrap true

#### sbatch-unknown-cluster
verdict sbatch -H --clusters elsewhere --wrap true

#### sbatch-site-options
batch --account root --qos normal --mail-type END --mail-user root --wckey key --nice=5 --hint nomultithread \
    --wait-all-nodes=1 <<<'echo ran'

#### sbatch-partition-list
batch -p "$PARTITION,$PARTITION" <<<'echo $SLURM_JOB_PARTITION'

#### sbatch-from-a-job
batch <<<'sbatch --parsable -o child --wrap "echo \$SLURM_JOB_ID"'
finish "$(cat out)"
cat child

#### script-is-a-file
batch <<'END'
main() { echo main; }
if [[ ${BASH_SOURCE[0]} == "$0" ]]; then main; fi
[ -f "$0" ] && head -n 1 "$0"
END

#### script-is-private
batch <<'END'
# secret-marker
stat -L -c %A "${BASH_SOURCE[0]}" | cut -c 5-
grep -lsa 'secret-[m]arker' /proc/[0-9]*/cmdline | wc -l
END

#### script-name
batch <<<'basename "$0"'

#### script-is-copied
printf '#!/bin/sh\necho original\n' >job.sh
submit -H -o out job.sh
printf '#!/bin/sh\necho edited\n' >job.sh
scontrol release "$J" || exit
finish
cat out

#### script-python
cat >job.py <<'END'
#!/usr/bin/env python3
#SBATCH -o out
import multiprocessing, os
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(os.path.isfile(__file__), pool.map(abs, [-1]))
END
submit job.py
finish
cat out

#### script-other-interpreters
printf '#!/usr/bin/perl -w\nprint "perl\\n";\n' >perl
printf '#!/usr/bin/env -S awk -f\nBEGIN { print "awk" }\n' >awk
for script in perl awk; do submit -o out "./$script"; finish; cat out; done

#### script-interpreter-flag
printf '#!/bin/bash -e\nfalse\necho unreachable\n' >job.sh
submit -o out job.sh
finish
cat out

#### script-missing-interpreter
printf '#!/no/such/shell\ntrue\n' >job.sh
submit -o out job.sh
outcome

#### script-of-200-kilobytes
{ seq -f '# padding %040g' 4000; echo 'echo end'; } | batch

#### script-of-400-kilobytes
{ seq -f '# padding %040g' 8000; echo 'echo end'; } | batch

#### script-background-process
batch <<<'sleep 300 & echo $! >pid'
await "! kill -0 $(cat pid) 2>/dev/null"

#### sbatch-comments-and-escapes
for line in '#SBATCH -J train#remark' '#SBATCH -J a\#b' '#SBATCH -J "a\"b"' '  #SBATCH -J indented'; do
    printf '#!/bin/sh\n%s\ntrue\n' "$line" >job.sh
    submit -H job.sh
    squeue -h -j "$J" -o %j
done

#### sbatch-memory-overrides-variable
SBATCH_MEM_PER_CPU=1G held --mem=100M
squeue -h -j "$J" -o %m

#### sbatch-pbs-lines
printf '#!/bin/sh\n#PBS -l nodes=2\ntrue\n' >job.sh
verdict sbatch -H job.sh

#### sbatch-whole-nodes-in-accounting
batch -N2 --exclusive --mem 100M <<<'squeue -h -j $SLURM_JOB_ID -o %C'
sacct -nXP -j "$J" -o AllocCPUS,ReqCPUS
sacct -nXP -j "$J" -o AllocTRES | tr , '\n' | grep -v ^billing
