#!/usr/bin/env bash
# Runs a command with MooseFS and SeaweedFS mounted: tests/bench/with-peers.sh COMMAND...
#
# PEERS gets their mounts as NAME=MOUNT. Both keep two replicas in .cache/bench, and have their defaults otherwise. So
# unlike fs3, they do not sync at close. It needs root and `deploy/setup.sh servers fs-peers`.
set -euo pipefail
cache=$(realpath "$(dirname "$0")/../../.cache")

if [ "$1" != --inside ]; then
    mkdir -p "$cache/bench"
    work=$(mktemp -d "$cache/bench/peers.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # The servers have no authentication, and end with their namespaces.
    unshare --net --mount --pid --fork --kill-child --mount-proc "$0" --inside "$work" "$@"
    exit
fi
work=$2
shift 2
# MooseFS refuses loopback addresses.
address=192.0.2.1
ip link set lo up
ip address add "$address/32" dev lo

retry() {
    for _ in {1..120}; do
        ! "$@" || return 0
        sleep 0.5
    done
    return 1
}

moosefs_server() { # PROGRAM DIRECTORY SETTING...
    printf '%s\n' "DATA_PATH=$PWD/$2" WORKING_{USER,GROUP}=root NICE_LEVEL=0 "${@:3}" >"$2.cfg"
    "$1" -c "$2.cfg" start
}

start_moosefs() {
    PATH=$cache/moosefs/usr/sbin:$cache/moosefs/usr/bin:$PATH
    mkdir moosefs master {chunks,disk}-{1,2}
    printf 'MFSM NEW' >master/metadata.mfs
    echo '* / rw,alldirs,admin,maproot=0:0' >exports
    moosefs_server mfsmaster master "EXPORTS_FILENAME=$PWD/exports"
    for nth in 1 2; do
        echo "$PWD/disk-$nth" >"disks-$nth"
        moosefs_server mfschunkserver "chunks-$nth" "HDD_CONF_FILENAME=$PWD/disks-$nth" "MASTER_HOST=$address" \
            "CSSERV_LISTEN_PORT=943$nth"
    done
    retry mfsmount "$PWD/moosefs" -H "$address" -o mfsnice=0
    mfssetgoal 2 moosefs
    mfssettrashtime 0 moosefs
}

start_seaweedfs() {
    local weed=("$cache/servers/bin/weed" "-logdir=$PWD") master=-master=$address:9333
    mkdir seaweedfs state volumes-{1,2}
    "${weed[@]}" master "-ip=$address" -mdir=state -peers=none -defaultReplication=001 -volumeSizeLimitMB=1024 &
    for nth in 1 2; do
        "${weed[@]}" volume "-ip=$address" "$master" "-dir=volumes-$nth" "-port=808$nth" -max=64 &
    done
    "${weed[@]}" filer "-ip=$address" "$master" -defaultStoreDir=state &
    retry bash -c ": >/dev/tcp/$address/8888"
    "${weed[@]}" mount "-filer=$address:8888" "-dir=$PWD/seaweedfs" "-cacheDir=$PWD/state" "-localSocket=$PWD/socket" &
    retry mountpoint seaweedfs
}

(
    cd "$work"
    start_moosefs
    start_seaweedfs
    for peer in moosefs seaweedfs; do retry dd if=/dev/urandom "of=$peer/ready" count=1 conv=fsync; done
) &>"$work/log" &
wait $! || { tail "$work/log"; echo "cannot start the peers: see their log above"; exit 1; } >&2
PEERS="MooseFS=$work/moosefs SeaweedFS=$work/seaweedfs ${PEERS:-}" "$@"
