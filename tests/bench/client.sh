#!/usr/bin/env bash
# The benchmarks of the fs3 client: everyday work and DLIO on a mount, its counts, and many library clients.
#
#   tests/bench/client.sh FF PYTHON [OUT_DIRECTORY]
#
# PYTHON is that of `deploy/setup.sh loaders`.
# PEERS="NAME=MOUNT ..." adds other file systems. SCANNED is the number of files in the memory test.
set -euo pipefail

ff=$(realpath "$1")
python=$(realpath -s "$2")
out=$(realpath -m "${3:-.cache/bench}")
mkdir -p "$out"
work=$(mktemp -d "$out/client.XXXXXX")
export FIREFLY_STATE=$work/state
mounts=()

mount_as() { # NAME OPTION...
    "$ff" fs mount "${@:2}" "$work/$1" >/dev/null && mounts+=("$1=$work/$1")
}

finish() {
    for mount in "${mounts[@]}"; do
        "$ff" fs umount "${mount#*=}" >/dev/null || true
    done
    "$ff" down >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap finish EXIT

"$(dirname "$0")/cargo-bench.sh" many_clients --scanned "${SCANNED:-1000000}" | tee "$out/many-clients.txt"

"$ff" up --port-base 0 >/dev/null
if ! mount_as fs3; then
    echo "cannot mount fs3, so everyday work was not measured: run this as root, with /dev/fuse" >&2
    exit
fi
mount_as relaxed --relaxed-close
mkdir "$work/local"
read -ra peers <<<"${PEERS:-}"
"$python" "$(dirname "$0")/everyday.py" --ff "$ff" --local "$work/local" "${mounts[@]}" "${peers[@]}" \
    --json "$out/everyday.json"
"$python" "$(dirname "$0")/chart.py" "$out/everyday.json" >"$out/benchmarks.svg"
"$python" "$(dirname "$0")/dlio.py" --ff "$ff" --local "$work/local" "${mounts[0]}" "${peers[@]}" --json "$out/dlio.json"
"$python" "$(dirname "$0")/counts.py" --ff "$ff" --directory "$work" --json "$out/counts.json"
