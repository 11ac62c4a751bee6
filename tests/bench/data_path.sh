#!/usr/bin/env bash
# The targets of the data path: the measured table, and the table of the instruments.
#
#   tests/bench/data_path.sh FF PYTHON [OUT_DIRECTORY]
set -euo pipefail

ff=$(realpath "$1")
python=$(realpath -s "$2")
out=$(realpath -m "${3:-.cache/bench}")
here=$(dirname "$(realpath "$0")")
mkdir -p "$out"

# The counters and the null disk exist only in test builds.
nextest() { "$here/../cargo.sh" nextest "$@"; }
costs='test(/cost/) & (package(firefly-net) | package(fs3-storage) | package(fs3-fuse))'
storage_tests=$(nextest list --workspace --tests --list-type binaries-only --message-format json |
    "$python" -c 'import json, sys; print(json.load(sys.stdin)["rust-binaries"]["fs3-storage"]["binary-path"])')
{
    "$here/cargo-bench.sh" data_path
    nextest run --workspace --tests --no-capture -E "$costs"
    "$storage_tests" --nocapture --ignored slow_cost
    "$python" "$here/../valgrind/instructions.py" server "$storage_tests"
    "$python" "$here/../valgrind/instructions.py" servers "$ff"
    "$python" "$here/../valgrind/instructions.py" mount "$ff"
} >"$out/instruments.txt"

code=0
"$python" "$here/data_path.py" --ff "$ff" --dir "$out" --json "$out/data-path.json" || code=$?
"$python" "$here/instruments.py" "$out/instruments.txt" --measured "$out/data-path.json" --json "$out/instruments.json"
exit "$code"
