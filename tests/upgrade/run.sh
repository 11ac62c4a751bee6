#!/usr/bin/env bash
# Builds `ff` of an earlier release from git, and that of this directory. tests/upgrade/drill.py then upgrades a cluster
# and rolls it back. RELEASE is the earlier release's version or commit; the default is the latest release.
set -euo pipefail
cd "$(dirname "$0")/../.."
release=${RELEASE:-0.5.0}
case $release in
    0.1.0 | e8f8e46) echo "cannot run the drill from 0.1.0, which has no TLS: use RELEASE=0.2.0 or later" >&2; exit 2 ;;
    0.2.0) release=6c8025c ;;
    0.3.0) release=9a669be ;;
    0.4.0) release=7265e90 ;;
    0.5.0) release=80959cc ;;
esac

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
python3 tests/upgrade/drill.py --before "$before/ff" --now target/release/ff "$@"
