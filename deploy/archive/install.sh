#!/bin/sh
# Installs or upgrades Firefly from the directory `root` next to this script. Run it as root.
# With DESTDIR, it only copies the files into that directory.
set -eu
root=$(dirname "$0")/root
destination=${DESTDIR:-}
manifest=/usr/local/lib/firefly/manifest

fail() {
    echo "cannot install Firefly: $*" >&2
    exit 1
}

if [ -z "$destination" ]; then
    [ "$(id -u)" = 0 ] || fail "only root can write to /usr/local; run \`sudo $0\`"
    [ ! -e /usr/bin/ff ] || fail "/usr/bin/ff exists; if it belongs to the Debian package, upgrade or remove that package"
fi
version=$("$root/usr/local/bin/ff" --version) ||
    fail "ff does not start here; check that the archive is for $(uname -m), and that glibc is 2.34 or newer"

umask 022
if [ -e "$destination$manifest" ]; then
    # Files that only the installed version has.
    grep -vxFf "$root$manifest" "$destination$manifest" | while read -r file; do rm -f "$destination$file"; done
fi
# The manifest comes first, so that an interrupted installation can be removed.
{ echo "$manifest"; grep -vxF "$manifest" "$root$manifest"; } | while read -r file; do
    target=$destination$file
    mkdir -p "${target%/*}"
    # A rename leaves running programs intact, and no reader sees a partial file.
    rm -f "$target.new"
    cp --no-dereference --preserve=mode "$root$file" "$target.new"
    mv --no-target-directory "$target.new" "$target"
done

if [ -z "$destination" ]; then
    # For firefly-server@.service, and for users who may read the cluster secret.
    getent group firefly > /dev/null || groupadd --system firefly
    getent passwd firefly > /dev/null ||
        useradd --system --gid firefly --home-dir /var/lib/firefly --no-create-home --shell /usr/sbin/nologin firefly
    mkdir -p /etc/firefly
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        # logind reads RemoveIPC= again on SIGHUP.
        systemctl kill --kill-who=main --signal=HUP systemd-logind.service 2> /dev/null || true
        # Jobs and mounts keep running during the restart.
        systemctl try-restart 'firefly@*.service' 'firefly-server@*.service'
    fi
    /usr/local/lib/firefly/services.sh restore
fi
echo "Installed $version. To remove it, run /usr/local/lib/firefly/uninstall.sh"
