#!/bin/sh
# The machine's Firefly units and fs3 mounts across a removal of the program.
#
#   services.sh remove     stops them in order, and takes them out of the boot
#   services.sh restore    undoes that after an installation
#
# The records are kept with the cluster's configuration, so deleting that leaves nothing behind.
set -eu
PATH=$PATH:/usr/local/bin
records=/etc/firefly/removed
wants=/etc/systemd/system/multi-user.target.wants
fs3_line='^[[:space:]]*[^#[:space:]][^[:space:]]*[[:space:]]+[^[:space:]]+[[:space:]]+fs3([[:space:]]|$)'

# A unit that fails must not leave the package half installed.
units() { [ ! -d /run/systemd/system ] || "$@" || true; }
# Debian's wrapper obeys policy-rc.d.
invoke=$(command -v deb-systemd-invoke || echo systemctl)
mount_unit() { systemd-escape --path --suffix=mount "$1" 2> /dev/null; }

# findmnt writes special characters as \xNN, which the shell's own printf does not decode.
mount_points() {
    findmnt --fstab --types fs3 --noheadings --raw --output TARGET | while read -r dir; do env printf '%b\n' "$dir"; done
}

record() {
    mkdir -p $records
    cat >> "$records/$1"
}

remove() {
    units "$invoke" stop firefly-jobs.service
    mount_points | while read -r dir; do
        if findmnt --nocanonicalize --mountpoint "$dir" > /dev/null; then ff fs umount "$dir" || true; fi
        # The unit may still be waiting for the cluster.
        units systemctl stop "$(mount_unit "$dir")" 2> /dev/null
    done
    ff cluster mount-points --remove || true
    units "$invoke" stop 'firefly@*.service' 'firefly-server@*.service'
    for link in "$wants"/firefly@*.service "$wants"/firefly-server@*.service; do
        [ -L "$link" ] || continue
        basename "$link" | record units
        rm "$link"
    done
    if grep -Eqs "$fs3_line" /etc/fstab; then
        grep -E "$fs3_line" /etc/fstab | record fstab
        sed -E -i --follow-symlinks "/$fs3_line/d" /etc/fstab || echo "firefly: cannot edit /etc/fstab: delete its fs3 lines" >&2
    fi
    [ ! -d $records ] || echo "firefly: the enabled units and the fs3 lines of /etc/fstab were moved to $records; the next installation restores them"
}

restore() {
    [ -d $records ] || return 0
    touch $records/fstab $records/units
    while read -r line; do
        # The administrator may have given the mount point to another file system since.
        dir=$(printf '%s\n' "$line" | awk '{ print $2 }')
        if awk '$1 !~ /^#/ { print $2 }' /etc/fstab | grep -qxF "$dir"; then continue; fi
        [ -z "$(tail -c 1 /etc/fstab)" ] || echo >> /etc/fstab
        printf '%s\n' "$line" >> /etc/fstab
    done < $records/fstab
    ff cluster mount-points || true
    units systemctl daemon-reload
    while read -r unit; do
        echo "firefly: enabling and starting $unit again"
        systemctl --quiet enable "$unit" || true
        units "$invoke" start "$unit"
    done < $records/units
    # A mount waits for the cluster, whose other machines may be off.
    mount_points | while read -r dir; do
        findmnt --fstab --options +noauto --mountpoint "$dir" > /dev/null || units systemctl start --no-block "$(mount_unit "$dir")"
    done
    rm -r $records
}

case ${1:-} in
    remove | restore) "$1" ;;
    *) echo "usage: $0 remove|restore" >&2; exit 2 ;;
esac
