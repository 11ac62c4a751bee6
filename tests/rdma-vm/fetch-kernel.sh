#!/usr/bin/env bash
# Unpacks a Debian kernel without installing it: fetch-kernel.sh METAPACKAGE DIRECTORY
set -euo pipefail
meta=$1 kernel=$2
[ ! -e "$kernel/complete" ] || exit 0
rm -rf "$kernel" && mkdir -p "$kernel/deb"

apt=(apt-get -q -o DPkg::Lock::Timeout=300 -o Acquire::Retries=2 -o Acquire::http::Timeout=30)
download() {
    local image
    image=$(apt-cache depends "$meta" | awk '/Depends: linux-image/ && !found++ {print $2}') &&
        [ -n "$image" ] && (cd "$kernel/deb" && "${apt[@]}" download "$image")
}
# The list of packages may be missing, or older than what the archive still keeps.
download || { "${apt[@]}" update && download; }
dpkg -x "$kernel"/deb/*.deb "$kernel"
rm -rf "$kernel/deb"
depmod -b "$kernel" "$(ls "$kernel/lib/modules")"
touch "$kernel/complete"
