#!/bin/sh
# Stops Firefly's services and removes the files that install.sh has installed. It keeps the cluster's data,
# configuration and secret. With DESTDIR, it only removes the files from that directory.
set -eu
destination=${DESTDIR:-}
manifest=$destination/usr/local/lib/firefly/manifest

if [ -z "$destination" ] && [ "$(id -u)" != 0 ]; then
    echo "cannot remove Firefly: only root can write to /usr/local; run \`sudo $0\`" >&2
    exit 1
fi
has_systemd() { [ -z "$destination" ] && [ -d /run/systemd/system ]; }

files=$(cat "$manifest")
[ -n "$destination" ] || /usr/local/lib/firefly/services.sh remove
rm -f "$destination"/etc/systemd/system/multi-user.target.wants/firefly@*.service \
    "$destination"/etc/systemd/system/multi-user.target.wants/firefly-server@*.service
echo "$files" | while read -r file; do rm -f "$destination$file"; done
find "$destination/usr/local/lib/firefly" "$destination/usr/local/share/doc/firefly" -type d -empty -delete
if has_systemd; then systemctl daemon-reload; fi

for directory in "$destination/var/lib/firefly" "$destination/etc/firefly"; do
    rmdir "$directory" 2> /dev/null || [ ! -d "$directory" ] ||
        echo "firefly: $directory contains cluster files and was kept; remove it if you no longer need them"
done
