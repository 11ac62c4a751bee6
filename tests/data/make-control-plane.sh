#!/usr/bin/env bash
# Stores a cluster with an image, whose control plane exists only as its backup: make-control-plane.sh PATH/TO/ff NAME
# Needs root, x86-64, xz, skopeo, umoci and squashfs-tools.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
. "$here/cluster.sh"
cd "$work"

# The image's only program exits with 42. It has no C library, so that the archive holds no third-party code.
mkdir root
echo '.globl _start; _start: mov $60, %eax; mov $42, %edi; syscall' | cc -x assembler -nostdlib -static -s -o root/exit42 -
umoci init --layout oci
umoci new --image oci:1
umoci insert --image oci:1 root /
umoci config --image oci:1 --config.entrypoint /exit42

run up --port-base "${ports}00" --storage-servers 1 --replication 1 --agents 1 --backup "$state/backup"
run image import "$work/oci" stored:v1
seq 20000 >numbers
run fs put numbers /numbers
run token create ann --uid 4242:4242 >/dev/null
run run --name finished -w / -- echo done
# The backup is about a second behind.
sleep 5
run down

make_portable
rm -rf "$state"/{manager,meta,scheduler}
mkdir -p "$here/control-planes"
tar -C "$state" --sparse --sort=name --owner=0 --group=0 -cJf "$here/control-planes/$2.tar.xz" .
