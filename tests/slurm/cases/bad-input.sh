# Invalid requests, and scripts as people paste them. A clean `pasted-` script would get two nodes.

#### pasted-crlf
printf '#!/bin/bash\r\n#SBATCH --nodes=2\r\necho nodes=$SLURM_NNODES\r\n' >job.sh
submit -o out job.sh
ended
cat out

#### pasted-byte-order-mark
printf '\xef\xbb\xbf#!/bin/bash\n#SBATCH --nodes=2\necho nodes=$SLURM_NNODES\n' >job.sh
submit -o out job.sh
ended
cat out

#### pasted-no-break-space
printf '#!/bin/bash\n#SBATCH\xc2\xa0--nodes=2\necho nodes=$SLURM_NNODES\n' >job.sh
submit -o out job.sh
ended
cat out

#### pasted-no-break-space-in-option
printf '#!/bin/bash\n#SBATCH --nodes\xc2\xa02\necho nodes=$SLURM_NNODES\n' >job.sh
submit -o out job.sh
ended
cat out

#### pasted-typographic-dash
printf '#!/bin/bash\n#SBATCH \xe2\x80\x93nodes=2\necho nodes=$SLURM_NNODES\n' >job.sh
submit -o out job.sh
ended
cat out

#### pasted-late-directive
printf '#!/bin/bash\nset -e\n#SBATCH --nodes=2\necho nodes=$SLURM_NNODES\n' >job.sh
submit -o out job.sh
ended
cat out

#### invalid-script-without-interpreter
echo 'echo hello' >job.sh
verdict sbatch job.sh

#### invalid-script-empty-or-missing
touch empty
verdict sbatch empty
verdict sbatch missing

#### invalid-directive
for directive in --no-such-option 'nodes=2' '--nodes = 2' '--time'; do
    printf '#!/bin/sh\n#SBATCH %s\ntrue\n' "$directive" >job.sh
    echo "$directive $(verdict sbatch -H job.sh)"
done

#### invalid-values
for option in --time=soon --mem=lots --nodes=two --ntasks=0 --array=5-1 --array=x --signal=NOPE@10 --begin=never \
    --dependency=sometime:1 --open-mode=sideways; do
    echo "$option $(verdict sbatch -H "$option" --wrap true)"
done

#### invalid-resources
for option in --cpus-per-task=64 --mem=100T --gres=gpu:9 --gres=gpu:h100:1 --gres=fpga:1 --partition=missing \
    --nodelist=node9 --constraint=missing --reservation=missing; do
    echo "$option $(verdict sbatch "$option" -o /dev/null --wrap true)"
done

#### invalid-node-count
verdict sbatch -N 3 --wrap true

#### invalid-combinations
verdict sbatch -H --mem=1G --mem-per-cpu=1G --wrap true
printf '#!/bin/sh\ntrue\n' >job.sh
verdict sbatch -H --wrap true job.sh

#### invalid-request-exit-codes
status sbatch -p missing --wrap true
status srun -p missing true
status squeue --no-such-option
status sacct -o NoSuchField
status scontrol no-such-command

#### unusual-job-name
held -J 'naïve <b>"x"</b> $(y);z'
squeue -h -j "$J" -o %j
