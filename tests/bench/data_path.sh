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

# These compile, so they must end before anything is timed. The counters exist only with debug assertions.
{
    cargo bench --profile dist --workspace --bench data_path
    cargo test -p firefly-net -p fs3-storage --lib -- --nocapture cost
    cargo test -p fs3-fuse --test mounted -- --nocapture cost
    cargo test --profile sim -p fs3-storage --lib -- --nocapture --ignored slow_cost
    cargo test --profile sim -p fs3-fuse --test mounted -- --nocapture --ignored slow_cost
    if command -v valgrind >/dev/null; then
        runner="target.'cfg(unix)'.runner = ['$python', '$here/instructions.py']"
        cargo test --config "$runner" --profile sim -p fs3-storage --lib
    fi
} >"$out/instruments.txt"

code=0
"$python" "$here/data_path.py" --ff "$ff" --dir "$out" --json "$out/data-path.json" || code=$?
"$python" "$here/instruments.py" "$out/instruments.txt" --measured "$out/data-path.json" --json "$out/instruments.json"
exit "$code"
