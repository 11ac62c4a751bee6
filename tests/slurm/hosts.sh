#!/usr/bin/env bash
# The first process of a cluster's namespaces: builds the hosts and starts the scheduler. Run by cluster.sh.
set -euo pipefail
dir=$1 cpus=$2 kind=$3
here=$(dirname "$(realpath "$0")")

# /proc is still the machine's, so this is the ID by which other processes can enter the namespaces.
read -r pid _ </proc/self/stat
echo "$pid" >"$dir/pid"
mount -t proc proc /proc
mount -t tmpfs -o mode=755 none /run

if [ -d /sys/fs/cgroup/memory ]; then
    mount -t tmpfs -o mode=755 none /sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
        case $controllers in
            memory | freezer | cpu | cpuacct | cpu,cpuacct | devices | pids)
                mkdir "/sys/fs/cgroup/$controllers"
                mount -t cgroup -o "$controllers" none "/sys/fs/cgroup/$controllers"
                ;;
        esac
    done </proc/self/cgroup
fi

# The mock GPUs have a device number that is reserved for local use. The machine's own GPUs are hidden.
mkdir -p /run/dev/{pts,shm}
for device in null zero full random urandom tty; do
    touch "/run/dev/$device"
    mount --bind "/dev/$device" "/run/dev/$device"
done
mount -t devpts -o newinstance,ptmxmode=666 none /run/dev/pts
mount -t tmpfs none /run/dev/shm
ln -s pts/ptmx /proc/self/fd /run/dev
ln -s fd/0 /run/dev/stdin
ln -s fd/1 /run/dev/stdout
ln -s fd/2 /run/dev/stderr
for n in 0 1; do mknod -m 666 "/run/dev/nvidia$n" c 240 "$n"; done
mount --rbind /run/dev /dev

mkdir /run/etc /run/etc-work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc-work overlay /etc
# Without a name server, a lookup of an unknown name fails at once.
rm -f /etc/hosts /etc/resolv.conf
printf '%s\n' '127.0.0.1 localhost' '192.0.2.10 login' '192.0.2.1 node1' '192.0.2.2 node2' >/etc/hosts

hostname login
ip link set lo up
ip link add switch type bridge
ip address add 192.0.2.10/24 dev switch
ip link set switch up
for n in 1 2; do
    ip netns add "node$n"
    ip link add "port$n" type veth peer name eth0 netns "node$n"
    ip link set "port$n" master switch up
    ip -n "node$n" address add "192.0.2.$n/24" dev eth0
    ip -n "node$n" link set lo up
    ip -n "node$n" link set eth0 up
done

# on_node NUMBER COMMAND...
on_node() {
    nsenter "--net=/run/netns/node$1" unshare --uts sh -c 'hostname "$0" && exec "$@"' "node$1" "${@:2}"
}

# await DESCRIPTION COMMAND...
await() {
    local deadline=$((SECONDS + 180))
    until "${@:2}" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "timeout while waiting for $1: see the logs in $dir" >&2; exit 1; }
        sleep 0.2
    done
}

nodes_are_idle() { [ "$(sinfo -h -N -o %T | grep -c '^idle$')" = 2 ]; }

cd "$dir"
export HOME=$dir
source "$here/start-$kind.sh" "${@:4}"
await "the nodes" nodes_are_idle

cat >enter <<END
#!/bin/sh
exec taskset -c $cpus nsenter --target $pid --pid --mount --net --uts --ipc --wdns="\$PWD" "\$@"
END
chmod +x enter
touch ready
# As the first process, this shell reaps orphans while it waits.
sleep infinity &
wait
