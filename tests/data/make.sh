#!/usr/bin/env bash
# Stores a cluster that a released `ff` has written, for tests/tests/all/stored.rs: make.sh PATH/TO/ff NAME
# Needs root, FUSE and xz.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
. "$here/cluster.sh"

run up --port-base "${ports}00" --storage-servers 2 --agents 1
run fs mount "$work/mnt"
python3 "$here/files.py" make "$work/mnt"

# What releases 0.2.0 and 0.3.0 added. `check_features` in stored.rs reads it.
features=$work/mnt/features
mkdir -p "$features/tree"
run fs trash on /features --keep 3650d
run fs quota set /features --files 100 --wait
# Without fsync, the mount commits these in batches, as inline data and through staging slots.
echo inline >"$features/tree/inline"
echo deleted >"$features/tree/deleted"
head -c 100000 "$work/mnt/large" >"$features/staged"
cp "$work/mnt/large" "$features/punched"
fallocate --punch-hole --offset 1000000 --length 1500000 "$features/punched"
run fs clone /large /features/clone
printf changed | dd of="$features/clone" conv=notrunc status=none
rm "$features/tree/deleted"
mkdir "$work/reader"
(umask 077 && run fs key create reader --path /features/tree --read-only >"$state/reader.key")
cp -p "$state/reader.key" "$work/reader/secret"
cp "$state/cluster.toml" "$work/reader"
# A file that a key has used gets a backlink.
as=$work/reader run fs cat /features/tree/inline

# What release 0.4.0 added. The files are empty in the end, so that the quota's usage stays the same.
mkdir "$features/history"
cp "$features/staged" "$features/history/truncated"
touch "$features/history/old"
run fs snapshot create /features/history released --protect
: >"$features/history/truncated"
mv "$features/history/old" "$features/history/new"

# What release 0.5.0 added.
run user revoke departed

mkdir -p "$work/backup" "$here/backups"
run backup schedule set "$work/backup/repository" --recovery-file "$work/backup/recovery"
run backup schedule run
# Otherwise the stored cluster would write to that path.
run backup schedule off
sed -i "s#$work##" "$work/backup/recovery"
tar -C "$work/backup" --sort=name --owner=0 --group=0 -cJf "$here/backups/$2.tar.xz" .

run run --name finished -w / -- echo done
run run --name failed -w / -- false || true
# shellcheck disable=SC2016 # The job expands the variable.
run run --name waiting -w / --hold -d --secret-env PASSWORD -- sh -c 'test "$PASSWORD" = stored-encrypted'
run fs umount "$work/mnt"
# `ff down` would stop the job that waits, so the roles are ended one by one, the manager before the storage servers.
for role in supervisor agent-1 scheduler meta manager storage-3 storage-4; do
    pid=$(python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))["pid"])' "$state/run/$role.json")
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
done

make_portable
tar -C "$state" --sparse --sort=name --owner=0 --group=0 -cf - . | xz -9e --lzma2=dict=256MiB >"$here/$2.tar.xz"
ls -l "$here/$2.tar.xz"
