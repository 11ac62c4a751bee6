#!/usr/bin/env bash
# Tests the Debian package under a real systemd, in a container: tests/systemd/run.sh target/release/ff
# It needs root and `deploy/setup.sh deb systemd`.
set -euo pipefail
ff=$(realpath "$1")
cd "$(dirname "$0")/../.."

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
mkdir "$work/root"
tar -C "$work/root" -xf .cache/systemd/root.tar
# It keeps the journal across reboots.
mkdir -p "$work/root/var/log/journal"
package=$(FIREFLY_PACKING=-Znone deploy/debian/build.sh "$ff" "$work/package")
mv "$package" "$work/root/root/firefly.deb"
mv "$(deploy/archive/build.sh "$ff" "$work/package")" "$work/root/root/firefly.tar.gz"
tests/systemd/isolate.sh /usr/bin/python3 tests/systemd/units.py "$work/root"
