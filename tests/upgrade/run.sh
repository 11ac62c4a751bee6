#!/usr/bin/env bash
# Builds `ff` of release 0.5.0 from git, and that of this directory. tests/upgrade/drill.py then upgrades a cluster
# and rolls it back.
set -euo pipefail
cd "$(dirname "$0")/../.."
release=80959cc

before=$PWD/.cache/releases/$release
if [ ! -x "$before/ff" ] || [ ! -f "$before/libfs3ring.so" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$release" | tar -x -C "$source"
    (cd "$source" && cargo build --release -p firefly-cli -p fs3-ring --target-dir "$source/target")
    install -D --strip "$source/target/release/ff" "$before/ff"
    install --strip "$source/target/release/libfs3ring.so" "$before"
fi
cargo build --release -p firefly-cli -p fs3-ring
python3 tests/upgrade/unfinalised.py --before "$before/ff" --now target/release/ff "$@"
python3 tests/upgrade/drill.py --before "$before/ff" --now target/release/ff "$@"
