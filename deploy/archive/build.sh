#!/usr/bin/env bash
# Builds the archive for distributions without dpkg: deploy/archive/build.sh target/dist/ff OUTPUT-DIR
set -euo pipefail
here=$(dirname "$0")
name=firefly-$("$1" --version | cut -d ' ' -f 2)-linux-$(uname -m)
# Never the current time, so that builds are reproducible.
date=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct 2> /dev/null || stat -c %Y "$1")}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 "$here/../release/notices.py" "$work" firefly-cli firefly-nccl
"$here/stage.sh" "$1" "$work/$name" "$work"/NOTICE*
mkdir -p "$2"
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$date" -czf "$2/$name.tar.gz" "$name"
echo "$2/$name.tar.gz"
