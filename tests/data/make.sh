#!/usr/bin/env bash
# Stores a cluster that a released `ff` has written, for tests/tests/all/stored.rs: make.sh PATH/TO/ff NAME
# Needs root, FUSE and xz.
set -euo pipefail
ff=$(realpath "$1")
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
state=$work/state
# Jobs inherit the caller's environment, so clear it.
run() { env -i PATH=/usr/bin:/bin "$ff" --state "$state" "$@"; }

run up --port-base 19400 --storage-servers 2 --agents 1
run fs mount "$work/mnt"
python3 "$here/files.py" make "$work/mnt"
run run --name finished -w / -- echo done
run run --name failed -w / -- false || true
run run --name waiting -w / --hold -d -- echo started later
run fs umount "$work/mnt"
# `ff down` would stop the job that waits, so the roles are ended one by one, the manager before the storage servers.
for role in agent-1 scheduler meta manager storage-3 storage-4; do
    pid=$(python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))["pid"])' "$state/run/$role.json")
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
done

rm -rf "$state"/logs/* "$state"/run/*
# Placeholders for the addresses and paths of the machine that opens the archive.
sed -i -e "s#$state#@STATE@#g" -e 's#127\.0\.0\.1:194\(..\)#@ADDRESS\1@#g' "$state"/cluster.toml "$state"/conf/*.toml
tar -C "$state" --sparse --sort=name --owner=0 --group=0 -cf - . | xz -9e --lzma2=dict=256MiB >"$here/$2.tar.xz"
ls -l "$here/$2.tar.xz"
