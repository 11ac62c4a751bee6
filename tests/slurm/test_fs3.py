"""fs3 without Firefly's scheduler, as the file system of a real Slurm cluster."""

from pathlib import Path

from clusters import Cluster

SCRIPT = r"""
set -euo pipefail
mknod -m 666 /dev/fuse c 10 229
chmod 755 . ..
export FIREFLY_STATE=$PWD/cluster
addresses=(192.0.2.10 192.0.2.1 192.0.2.2)
enter=(env "nsenter --net=/run/netns/node1" "nsenter --net=/run/netns/node2")
start() {
    (mkdir -p "host$1" && cd "host$1" && exec ${enter[$1]} ff serve --config "../cluster/${addresses[$1]}.toml" 2>>log) &
    servers[$1]=$!
}
ff init cluster "${addresses[@]}" --only fs3 --data data >&2
install -D -t /etc/firefly cluster/secret cluster/cluster.toml
for n in 0 1 2; do start $n; done
ff store add >&2
ff status --wait >&2
ff status --check >&2
ff job ls 2>&1 | grep -o 'this cluster has no scheduler' || true

# The hosts share their files, so each node's mount has a directory of its own.
for n in 1 2; do mkdir node$n; ${enter[$n]} ff fs mount node$n >&2; done
install -d -o nobody node1/work
head -c 8M /dev/urandom >source
cat >job.sh <<'END'
#!/bin/bash
set -e
srun sh -c 'cp source $(hostname)/work/from-$(hostname)'
srun sh -c 'for n in 1 2; do cmp source $(hostname)/work/from-node$n; done && echo "$(id -un) reads both files"'
END
setpriv --reuid nobody --regid nogroup --clear-groups sbatch --wait -N 2 -o node1/work/log job.sh >&2
cat node2/work/log

# A job keeps writing while the scheduler is added.
sbatch --wait -w node2 --wrap 'n=0; until [ -e end ]; do n=$((n + 1)); echo $n | dd of=node2/work/count oflag=append \
    conv=notrunc,fsync status=none || exit; sleep 0.1; done' >&2 &
job=$!
until [ -s node1/work/count ]; do sleep 0.1; done
ff init --add cluster "${addresses[@]}" --only scheduler --data data >&2
for n in 0 1 2; do
    kill "${servers[$n]}"
    wait "${servers[$n]}"
    start $n
    until ff --json fs target ls | jq -e 'all(.state == "serving")' >/dev/null; do sleep 0.2; done
done
ff store add >&2
ff status --wait >&2
ff run echo Firefly runs jobs too
touch end
wait $job
seq "$(wc -l <node1/work/count)" | cmp - node1/work/count && echo no write was lost
for n in 1 2; do ff fs umount node$n >&2; done
"""


def test_slurm_jobs_share_files_on_fs3_and_outlive_the_addition_of_the_scheduler(ff: Path) -> None:
    cluster = Cluster(None)
    try:
        result = cluster.run(f"PATH={ff.parent}:$PATH\n{SCRIPT}", 300)
    finally:
        cluster.stop()
    assert result.exit_code == 0, result.stderr
    assert result.stdout.splitlines() == [
        "this cluster has no scheduler",
        *["nobody reads both files"] * 2,
        "Firefly runs jobs too",
        "no write was lost",
    ]
