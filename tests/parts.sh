# Parts of a test run, some beside others. Sourced by run.sh.
#
#   part NAME COMMAND...     runs it now; its output appears as it comes
#   beside NAME COMMAND...   starts it; its output is kept
#   join NAME                waits for it and prints its output
#
# Whichever part fails ends the run at once, and with it all that the other parts have started.

set -m # Each part is a process group, so that it can be ended whole.
kept=$(mktemp -d)
declare -A name_of began took
trap end_parts EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

end_parts() {
    local pid
    for pid in "${!name_of[@]}"; do kill -TERM -- "-$pid" 2>/dev/null || true; done
    rm -rf "$kept"
}

title() { printf '\n\033[1m==== %s\033[0m\n' "$1"; }

log_of() { printf '%s/%s' "$kept" "${1//[^a-zA-Z0-9]/-}"; }

# Notes the time of a part that has ended, and ends the run if it failed.
judge() { # PID
    local name=${name_of[$1]} code=0
    wait "$1" || code=$?
    took[$name]=$((SECONDS - began[$1]))
    unset "name_of[$1]"
    [ "$code" != 0 ] || return 0
    if [ -e "$(log_of "$name")" ]; then
        title "$name"
        cat "$(log_of "$name")"
    fi
    printf '\n==== %s FAILED (exit code %s)\n' "$name" "$code" >&2
    exit 1
}

# Waits until a part has ended, and judges every other one that ends meanwhile. Not by `wait -n`, which does not know of a
# part that a signal ended while bash ran another command.
await() { # NAME
    local pid
    until [ -n "${took[$1]:-}" ]; do
        sleep 0.5 &
        wait "$!"
        for pid in "${!name_of[@]}"; do kill -0 "$pid" 2>/dev/null || judge "$pid"; done
    done
}

part() {
    local name=$1
    shift
    title "$name"
    "$@" </dev/null &
    name_of[$!]=$name began[$!]=$SECONDS
    order+=("$name")
    await "$name"
}

beside() {
    local name=$1
    shift
    "$@" </dev/null >"$(log_of "$name")" 2>&1 &
    name_of[$!]=$name began[$!]=$SECONDS
    order+=("$name")
}

join() {
    await "$1"
    title "$1"
    cat "$(log_of "$1")"
}

# What each part took. Parts beside others add up to more than the whole.
print_times() {
    local name
    for name in "${order[@]}"; do printf '%-34s %4d s\n' "$name" "${took[$name]}"; done
    printf '%-34s %4d s\n' "in all" "$SECONDS"
}
order=()
