#!/usr/bin/env bash
# Stores /etc/firefly of a machine that a released `ff` has joined to a cluster: make-machine.sh PATH/TO/ff NAME
# Needs root and FUSE. Both machines are namespaces, which end with this script.
set -euo pipefail
if [ $$ != 1 ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$1" "$2" "$work"
    exit
fi
ff=$(realpath "$1")
output=$(dirname "$(realpath "$0")")/machines/$2
work=$3
mount -t tmpfs none /run
ip netns add gpu1
ip netns add gpu2
ip link add eth0 netns gpu1 type veth peer eth0 netns gpu2

# Runs a shell command on the freshly installed machine gpuN.
on() {
    ip -n "gpu$1" address add "10.99.0.$1/24" dev eth0
    ip -n "gpu$1" link set eth0 up
    ip -n "gpu$1" link set lo up
    mkdir "$work/system$1" "$work/disk$1"
    ip netns exec "gpu$1" unshare --mount --uts env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/run/root sh -ec "
        hostname gpu$1
        for dir in /run /mnt /var/lib /var/log; do mount -t tmpfs -o mode=755 none \$dir; done
        mkdir /run/upper /run/work /var/lib/firefly /mnt/disk1
        mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
        mount --bind $work/system$1 /var/lib/firefly
        mount --bind $work/disk$1 /mnt/disk1
        rm -rf /etc/firefly /etc/machine-id /etc/fstab
        tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
        touch /etc/fstab
        $2"
}

ip -n gpu2 link set eth0 up
on 1 "$ff cluster create --address 10.99.0.1 --disks /mnt/disk1 >$work/created"
join=$(grep -o 'cluster join .*' "$work/created")
mkdir -p "$output"
on 2 "$ff $join --address 10.99.0.2 --disks /mnt/disk1; cp /etc/firefly/*.toml $output"
chmod 644 "$output"/*
