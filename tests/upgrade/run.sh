#!/usr/bin/env bash
# Builds `ff` of an earlier release from git, and that of this directory. tests/upgrade/drill.py then upgrades a cluster
# and rolls it back. RELEASE names the earlier release; the default is the latest.
set -euo pipefail
cd "$(dirname "$0")/../.."
release=${RELEASE:-6c8025c}

before=$PWD/.cache/releases/$release
if [ ! -x "$before/ff" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$release" | tar -x -C "$source"
    (cd "$source" && cargo build --release -p firefly-cli --target-dir "$source/target")
    install -D --strip "$source/target/release/ff" "$before/ff"
fi
cargo build --release -p firefly-cli
python3 tests/upgrade/drill.py --before "$before/ff" --now target/release/ff "$@"
