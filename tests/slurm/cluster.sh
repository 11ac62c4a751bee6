#!/usr/bin/env bash
# A private cluster of Slurm or Firefly, with the hosts login, node1 and node2. Each node has 2 CPUs and 2 mock GPUs.
#
#   tests/slurm/cluster.sh DIR slurm         needs `deploy/setup.sh slurm`
#   tests/slurm/cluster.sh DIR firefly FF
#
# It needs root, and runs until it gets SIGTERM. Logs are in DIR.
# When DIR/ready exists, `DIR/enter COMMAND` runs a command on login.
# The hosts are namespaces without a route to this machine's network. They share its files.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
mkdir -p "$1"
dir=$(realpath "$1")

# Both schedulers create cgroups with fixed names, so each cluster gets a subtree as its cgroup root.
cgroups=()
while IFS=: read -r _ controllers path; do
    case $controllers in
        memory | freezer | cpu | cpuacct | cpu,cpuacct | devices | pids) cgroups+=("/sys/fs/cgroup/$controllers$path/cluster-$$") ;;
    esac
done </proc/self/cgroup

stop() {
    rm -f "$dir/ready"
    # The end of a PID namespace's first process ends all others.
    [ ! -s "$dir/pid" ] || kill -KILL "$(cat "$dir/pid")" 2>/dev/null || true
    wait
    for cgroup in "${cgroups[@]}"; do find "$cgroup" -depth -type d -delete || true; done
}
rm -f "$dir/pid"
trap stop EXIT
trap 'exit 0' TERM INT

cpus=$(python3 -c 'import os; print(*sorted(os.sched_getaffinity(0))[:2], sep=",")')
(
    for cgroup in "${cgroups[@]}"; do mkdir "$cgroup" && echo "$BASHPID" >"$cgroup/cgroup.procs"; done
    exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin taskset -c "$cpus" \
        unshare --pid --kill-child --mount --net --uts --ipc --cgroup "$here/hosts.sh" "$dir" "$cpus" "${@:2}"
) 2>"$dir/hosts.log" &
wait "$!"
