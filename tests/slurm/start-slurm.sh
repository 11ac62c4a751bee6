# Debian's Slurm with accounting in MariaDB. Sourced by hosts.sh.

# The programs have their paths compiled in.
mount -t overlay -o "lowerdir=$(realpath "$here/../../.cache/slurm/usr"):/usr" overlay /usr
ln -sfT "$dir" /etc/slurm

# The database is in memory because creating Slurm's tables on a disk takes many seconds.
mkdir -p /run/munge /run/mysqld/data state spool-node{1,2} tmp-node{1,2}
head -c 128 /dev/urandom >/run/munge/key
chmod 600 /run/munge/key
munged --foreground --force --key-file /run/munge/key --seed-file /run/munge/seed 2>munged.log &
# Temporary tables are named after the process ID, which is the same in every cluster.
mariadbd --no-defaults --user=root --datadir=/run/mysqld/data --socket=/run/mysqld/mysqld.sock --skip-grant-tables \
    --bind-address=127.0.0.1 --tmpdir=/run/mysqld --innodb-log-file-size=16M 2>mariadb.log &

cat >slurmdbd.conf <<END
DbdHost=login
SlurmUser=root
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
PidFile=/run/slurmdbd.pid
END
chmod 600 slurmdbd.conf

cat >slurm.conf <<END
ClusterName=firefly
SlurmctldHost=login
SlurmUser=root
StateSaveLocation=$dir/state
SlurmdSpoolDir=$dir/spool-%n
SlurmdPidFile=/run/slurmd-%n.pid
# The PMIx servers of two nodes must not share a directory.
TmpFS=$dir/tmp-%n
MailProg=/bin/true
MpiDefault=none
FirstJobId=1101
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=2048
EnforcePartLimits=ALL
GresTypes=gpu
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=login
AccountingStorageTRES=gres/gpu
AccountingStoreFlags=job_comment
JobAcctGatherType=jobacct_gather/linux
# These only shorten delays. A requeued job waits until its launch credential has expired.
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
AuthInfo=cred_expire=10
SlurmdParameters=config_overrides
NodeName=node[1-2] CPUs=2 RealMemory=$(awk '/^MemTotal/ { print int($2 / 1024) }' /proc/meminfo) Gres=gpu:2
# Slurm reserves "default", the name of Firefly's partition. This name has the same length.
PartitionName=regular Nodes=node[1-2] Default=YES
END
echo 'Name=gpu File=/dev/nvidia[0-1] Flags=nvidia_gpu_env' >gres.conf

# Slurm 22.05 needs systemd for cgroup v2, so it limits memory only with v1.
if [ -d /sys/fs/cgroup/memory ]; then
    printf '%s\n' ProctrackType=proctrack/cgroup TaskPlugin=task/cgroup >>slurm.conf
    printf '%s\n' CgroupPlugin=cgroup/v1 ConstrainRAMSpace=yes ConstrainSwapSpace=yes >cgroup.conf
else
    echo ProctrackType=proctrack/linuxproc >>slurm.conf
fi

await munged munge --no-input
await MariaDB grep -q 'ready for connections' mariadb.log
slurmdbd -D 2>slurmdbd.log &
await slurmdbd sacctmgr -i add cluster firefly
slurmctld -D 2>slurmctld.log &
await slurmctld scontrol show partition
for n in 1 2; do on_node "$n" slurmd -D 2>"slurmd-$n.log" & done
await "the accounting of the nodes" sh -c 'sacctmgr -nP show cluster format=TRES | grep -q cpu=4'
