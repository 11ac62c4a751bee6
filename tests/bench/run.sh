#!/usr/bin/env bash
# All benches but those of client.sh and data_path.sh: starts a cluster of its own, measures, takes it down.
#
#   tests/bench/run.sh FF PYTHON [OUT_FOLDER]      tables on stdout, JSON files in OUT_FOLDER
#
# Every figure stands beside its denominator from the same run. Quiet machines only: the load
# average is printed, and other work on the cores makes the figures worthless.
set -euo pipefail

ff=$(realpath "$1")
python=$(realpath -s "$2")
out=${3:-.cache/bench}
here=$(dirname "$(realpath "$0")")
mkdir -p "$out"
out=$(realpath "$out")
work=$(mktemp -d "$out/run.XXXXXX")
image=$(mktemp /dev/shm/firefly-bench.XXXXXX)
export FIREFLY_STATE=$work/state

finish() {
    umount "$work/device" >/dev/null 2>&1 || true
    rm -f "$image"
    "$ff" fs umount "$work/second" >/dev/null 2>&1 || true
    "$ff" fs umount "$work/mnt" >/dev/null 2>&1 || true
    "$ff" down >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap finish EXIT

echo "load average before: $(cut -d' ' -f1-3 /proc/loadavg)"
"$python" "$here/reduce.py" --json "$out/reduce.json"
"$python" "$here/transformer.py" --json "$out/transformer.json"
"$python" "$here/mpi.py" --library "$(dirname "$ff")" --json "$out/mpi.json"
.cache/trainers/bin/python "$here/shared_memory.py" --json "$out/shared-memory.json"
for script in interfaces overlap; do
    LD_PRELOAD="$(realpath "$(dirname "$ff")")/libffnccl.so" "$python" python/tests/cuda_standin "$python" "$here/$script.py" |
        tee "$out/$script.txt"
done
"$here/cargo-bench.sh" kernels | tee "$out/kernels.txt"
"$here/cargo-bench.sh" coding | tee "$out/coding.txt"
"$here/cargo-bench.sh" fat_tree | tee "$out/fat-tree.txt"
if [ "$(id -u)" = 0 ]; then
    "$python" "$here/links.py" --ff "$ff" --algorithms --json "$out/links.json"
    "$python" "$here/encryption.py" --ff "$ff" --gbit 0 5 --json "$out/encryption.json"
    "$python" "$here/dualpipe.py" --json "$out/dualpipe.json"
else
    echo "no network namespaces without root: nothing was measured over links of known speed" >&2
fi
"$ff" reduce perf -b 8 -e 64M -f 8 | tee "$out/perf-shm.txt"
"$ff" reduce perf -b 8 -e 64M -f 8 -g 2 --nodes 2 | tee "$out/perf-tcp.txt"
"$python" "$here/device.py" --json "$out/device.json"
"$python" "$here/checkpoint.py" --folder "$work" --json "$out/checkpoint.json"
"$python" "$here/shadow.py" --json "$out/shadow.json"
"$python" "$here/creates.py" --ff "$ff" --folder "$work" --json "$out/creates.json"
"$python" "$here/fsck.py" --ff "$ff" --folder "$work" --json "$out/fsck.json"
if [ "$(id -u)" = 0 ]; then
    "$python" "$here/snapshots.py" --ff "$ff" ${OLD_FF:+--old-ff "$OLD_FF"} --directory "$work" --json "$out/snapshots.json"
else
    echo "snapshots were not measured: mounts need root" >&2
fi
"$python" "$here/survive.py" --ff "$ff" --ways "ff run" --json "$out/survive.json"
"$python" "$here/survive.py" --ff "$ff" --steps 400 --seconds 0.1 --kills 1 --json "$out/survive-peers.json"
"$python" "$here/trainers.py" --json "$out/trainers.json"
"$python" "$here/probe.py" --json "$out/probe.json"
"$python" "$here/llama.py" --json "$out/llama.json"
"$python" "$here/checks.py" --json "$out/checks.json"

"$here/cargo-bench.sh" cluster --dir "$work/fs3" --json "$out/fs3-cluster.json" | tee "$out/fs3-cluster.txt"
# What overwrites cost the device is counted on one that nobody else writes to.
truncate -s 4G "$image"
mkfs.ext4 -q "$image"
mkdir "$work/device"
if mount -o loop "$image" "$work/device"; then
    "$here/cargo-bench.sh" engine writes --mib 512 --dir "$work/device/bench" | tee "$out/fs3-writes.txt"
else
    echo "no loop device on this machine (needs root): write amplification was not measured" >&2
fi

"$ff" up --port-base 0 >/dev/null
"$python" "$here/submit.py" --ff "$ff" --json "$out/submit.json"
"$python" "$here/page_log.py" --ff "$ff" --json "$out/page-log.json"
"$python" "$here/queries.py" --ff "$ff" --json "$out/queries.json"
"$here/cargo-bench.sh" crowd --dir "$work" | tee "$out/crowd.txt"
if "$ff" fs mount "$work/mnt" >/dev/null; then
    mkdir "$work/local"
    "$python" "$here/containers.py" --ff "$ff" --mount "$work/mnt" --local "$work/local" --json "$out/containers.json"
    "$python" "$here/records.py" --mount "$work/mnt" --json "$out/records.json"
    "$ff" fs mount "$work/second" >/dev/null
    "$python" "$here/nodes.py" --of "fs3=$work/mnt" --against "local=$work/local" --second "$work/second" \
        --json "$out/nodes.json"
else
    echo "no mount on this machine (needs root and /dev/fuse): the file system was not measured" >&2
fi
echo
echo "load average after: $(cut -d' ' -f1-3 /proc/loadavg)"
