# Runs the parts of a test run, some of them in parallel. Sourced by run.sh.
#
#   part NAME COMMAND...     runs a part now and shows its output as it comes
#   beside NAME COMMAND...   starts a part in the background and keeps its output
#   join NAME                waits for a background part and prints its output
#   require NAME...          ends the run if one of these parts failed, since the next ones depend on it
#   finish                   prints the duration and the CPU time of each part, and fails if any part failed
#
# A part that fails does not stop the others, so one run reports every failure. `join` and `require` ignore
# a part that was never started.

set -m # Each part is a process group, so that all of its processes can be ended.
kept=$(mktemp -d)
declare -A pid_of began took exit_code
order=()
trap end_parts EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

end_parts() {
    local pid
    for pid in "${pid_of[@]}"; do kill -TERM -- "-$pid" 2>/dev/null || true; done
    rm -rf "$kept"
}

title() { printf '\n\033[1m==== %s\033[0m\n' "$1"; }

log_of() { printf '%s/%s' "$kept" "${1//[^a-zA-Z0-9]/-}"; }

# Runs a part's command, and records the CPU time of all processes that it has waited for.
measured() { # NAME COMMAND...
    trap "times >$(printf %q "$(log_of "$1").cpu")" EXIT
    "${@:2}"
}

cpu_seconds() { # NAME
    tr 'ms,' '  .' <"$(log_of "$1").cpu" | awk '{ sum += 60 * $1 + $2 + 60 * $3 + $4 } END { printf "%.0f", sum }'
}

register() { # NAME PID
    pid_of[$1]=$2 began[$1]=$SECONDS
    order+=("$1")
}

# Records the result of a part that has ended.
collect() { # NAME
    exit_code[$1]=0
    wait "${pid_of[$1]}" || exit_code[$1]=$?
    took[$1]=$((SECONDS - began[$1]))
    unset "pid_of[$1]"
}

# Waits for a part, and records every other part that ends meanwhile. `wait -n` would miss a part that a signal ended while
# bash ran another command.
await() { # NAME
    local name
    until [ -n "${took[$1]:-}" ]; do
        sleep 0.5 &
        wait "$!"
        for name in "${!pid_of[@]}"; do kill -0 "${pid_of[$name]}" 2>/dev/null || collect "$name"; done
    done
}

part() {
    title "$1"
    (set -o pipefail && (measured "$@") </dev/null 2>&1 | tee "$(log_of "$1")") &
    register "$1" "$!"
    await "$1"
}

beside() {
    (measured "$@") </dev/null >"$(log_of "$1")" 2>&1 &
    register "$1" "$!"
}

join() {
    [ -n "${began[$1]:-}" ] || return 0
    await "$1"
    title "$1"
    cat "$(log_of "$1")"
}

# Names every part that has failed so far, and exits if there is one. It repeats the end of each one's output, which
# has the cause, because the reader of a long log may only get its end.
exit_on_failure() {
    local name failed=
    for name in "${order[@]}"; do
        [ "${exit_code[$name]:-0}" != 0 ] || continue
        printf '==== %s FAILED (exit code %s)\n' "$name" "${exit_code[$name]}" >&2
        tail -n 40 "$(log_of "$name")" | cut -c 1-400 >&2
        # A failed test prints its servers' logs after the assertion.
        grep --text --max-count=5 --after-context=3 'panicked at' "$(log_of "$name")" | cut -c 1-400 >&2 || true
        failed=yes
    done
    [ -z "$failed" ] || exit 1
}

require() {
    local name
    for name in "$@"; do
        [ -n "${began[$name]:-}" ] || continue
        await "$name"
        [ "${exit_code[$name]}" = 0 ] || exit_on_failure
    done
}

# Parts run in parallel, so their durations add up to more than the total.
finish() {
    local name cpu total_cpu=0
    for name in "${order[@]}"; do await "$name"; done
    printf '\n%-34s %9s %9s\n' part elapsed 'CPU time'
    for name in "${order[@]}"; do
        cpu=$(cpu_seconds "$name") || cpu=0
        total_cpu=$((total_cpu + cpu))
        printf '%-34s %7d s %7d s\n' "$name" "${took[$name]}" "$cpu"
    done
    printf '%-34s %7d s %7d s\n\n' total "$SECONDS" "$total_cpu"
    exit_on_failure
    echo '==== all parts passed'
}
