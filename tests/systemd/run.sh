#!/usr/bin/env bash
# Tests the packages under a real systemd, in containers. It needs root and `deploy/setup.sh deb systemd`.
#
#   tests/systemd/run.sh target/release/ff units                 the package and the archive on one machine
#   tests/systemd/run.sh target/release/ff lab_setup             docs/lab-setup.md, on three machines and a laptop
#   tests/systemd/run.sh target/release/ff recovery              planned stops, and docs/recovery.md
#   tests/systemd/run.sh target/release/ff mishaps [--help]      the endurance test: the same cluster under load, through mishaps
set -euo pipefail
ff=$(realpath "$1")
suite=$2
shift 2
cd "$(dirname "$0")/../.."

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
mkdir "$work/root"
tar -C "$work/root" -xf .cache/systemd/root.tar
# It keeps the journal across reboots.
mkdir -p "$work/root/var/log/journal"
package=$(FIREFLY_PACKING=-Znone deploy/debian/build.sh "$ff" "$work/package")
if [ "$suite" = units ]; then
    mv "$package" "$work/root/root/firefly.deb"
    mv "$(deploy/archive/build.sh "$ff" "$work/package")" "$work/root/root/firefly.tar.gz"
    tests/systemd/isolate.sh /usr/bin/python3 tests/systemd/units.py "$work/root"
else
    # The endurance test can have any length, and each of its steps has a timeout.
    if [ "$suite" = mishaps ]; then limit=0; else limit=3600; fi
    MAX_SECONDS=$limit tests/systemd/isolate.sh /usr/bin/python3 "tests/systemd/$suite.py" "$work/root" "$package" "$@"
fi
