# shellcheck shell=bash
# What the scripts that store a cluster share. Their first argument is the released `ff`.
ff=$(realpath "$1")
work=$(mktemp -d)
trap 'run down >/dev/null || true; rm -rf "$work"' EXIT
state=$work/state
# The first three digits of the ports.
ports=${PORT_PREFIX:-194}

# Jobs inherit the caller's environment, so clear it.
run() { env -i PATH=/usr/bin:/bin FIREFLY_HOST=host PASSWORD=stored-encrypted "$ff" --state "${as:-$state}" "$@"; }

# Makes the stopped cluster independent of this machine, with placeholders for its addresses and paths.
make_portable() {
    trap 'rm -rf "$work"' EXIT
    rm -rf "$state"/logs/* "$state"/run/*
    sed -i -e "s#$state#@STATE@#g" -e "s#127\.0\.0\.1:$ports\(..\)#@ADDRESS\1@#g" "$state"/cluster.toml "$state"/conf/*.toml
}
