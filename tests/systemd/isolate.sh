#!/usr/bin/env bash
# Runs a command that expects a machine of its own: tests/systemd/isolate.sh COMMAND...
#
# The command gets its own processes, mounts, cgroups, and a network with only loopback. Machine-wide kernel settings are
# read-only, and /run, /var/lib and /var/log are empty. Everything that the command started ends with it.
set -euo pipefail

MAX_SECONDS=${MAX_SECONDS:-900}

if [ "$1" = --inside ]; then
    shift
    hierarchies=$(findmnt --types cgroup,cgroup2 --noheadings --raw --output TARGET,FSTYPE,FS-OPTIONS)
    # Copies of FUSE mounts in this namespace would keep their processes alive.
    { findmnt --types fuse --noheadings --list --output TARGET || true; } | xargs -r -d '\n' -n 1 umount --lazy --no-canonicalize || true
    # New mounts show only the subtree of this cgroup namespace.
    umount --recursive --lazy /sys/fs/cgroup
    grep -q '^/sys/fs/cgroup cgroup2' <<< "$hierarchies" || mount -t tmpfs -o mode=755 none /sys/fs/cgroup
    while read -r target type options; do
        mkdir -p "$target"
        mount -t "$type" -o "$(sed -E 's/,release_agent=[^,]*//' <<< "$options")" none "$target"
    done <<< "$hierarchies"
    # The settings under net belong to the network namespace.
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    for dir in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 none "$dir"; done
    mount --make-rshared /
    ip link set lo up
    hostname test-node
    # Not exec: as process 1, the shell reaps orphans.
    env -i PATH="$PATH" HOME=/run LANG=C.UTF-8 PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 "$@"
    exit
fi

[ "$(id -u)" = 0 ] || { echo "cannot create namespaces for the test: run it as root" >&2; exit 1; }

cgroups=()
remove_cgroups() {
    # Killed processes take a moment to leave.
    for _ in {1..50}; do
        for cgroup in "${cgroups[@]}"; do find "$cgroup" -depth -type d -delete 2> /dev/null || true; done
        ls -d "${cgroups[@]}" 2> /dev/null | grep -q . || return 0
        sleep 0.2
    done
}
trap remove_cgroups EXIT
while IFS=: read -r _ controllers path; do
    if [ -n "$controllers" ]; then
        mountpoint=$(findmnt --types cgroup --options "$controllers" --first-only --noheadings --output TARGET) || continue
    else
        mountpoint=$(findmnt --types cgroup2 --first-only --noheadings --output TARGET) || continue
        # In v2, only the root can have both processes and children with controllers.
        path=
    fi
    cgroup=$mountpoint$path/firefly-test-$$
    mkdir "$cgroup"
    cgroups+=("$cgroup")
    # By default, all its machines together would get the CPU share of one process.
    [ ! -e "$cgroup/cpu.shares" ] || echo 4096 > "$cgroup/cpu.shares"
    if [[ $controllers == *cpuset* ]]; then
        for file in cpuset.cpus cpuset.mems; do cat "$cgroup/../$file" > "$cgroup/$file"; done
    fi
done < /proc/self/cgroup
(
    for cgroup in "${cgroups[@]}"; do echo "$BASHPID" > "$cgroup/cgroup.procs"; done
    exec timeout --foreground --signal KILL "$MAX_SECONDS" \
        unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$0" --inside "$@"
)
