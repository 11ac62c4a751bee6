#!/usr/bin/env bash
# Tests jobs under the Debian package in a virtual machine with Debian's own kernel, systemd and cgroup v2:
#
#   tests/systemd/run-vm.sh target/debug/ff             all tests
#   tests/systemd/run-vm.sh target/debug/ff writable    the tests whose name contains one of the words
#
# It needs root and `deploy/setup.sh deb rdma vm`.
set -euo pipefail
ff=$(realpath "$1")
shift
cd "$(dirname "$0")/../.."
cache=$PWD/.cache/vm

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
mkdir "$work/share"
package=$(FIREFLY_PACKING=-Znone deploy/debian/build.sh "$ff" "$work/package")
mv "$package" "$work/share/firefly.deb"
cp tests/systemd/guest/{commands.sh,commands.service} "$work/share"
tests/rdma-vm/mkinitrd.sh "$cache/kernel" tests/systemd/guest/init "$work/initrd.gz" \
    "crc32c_generic virtio_pci virtio_blk 9p 9pnet_virtio ext4"
PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 python3 tests/systemd/jobs.py "$cache" "$work" "$@"
