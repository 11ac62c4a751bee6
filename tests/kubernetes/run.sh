#!/usr/bin/env bash
# Tests the image and the manifests on a real Kubernetes node: tests/kubernetes/run.sh target/release/ff
# It needs root and `deploy/setup.sh kubernetes`.
set -euo pipefail
ff=$(realpath "$1")
cd "$(dirname "$0")/../.."

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
# As in a source archive: the script must not need a Git checkout.
GIT_DIR=$work/missing python3 deploy/image/build.py "$ff" "$work/firefly.tar"
tools=$PWD/.cache/kubernetes
PATH=$tools/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:/usr/sbin:$PATH \
    tests/systemd/isolate.sh env PYTHONPATH=tests/systemd /usr/bin/python3 tests/kubernetes/volumes.py "$work" "$tools"
