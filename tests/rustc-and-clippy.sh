#!/bin/bash
# The compiler wrapper (RUSTC_WORKSPACE_WRAPPER) for our own crates in `cargo.sh`. It compiles and lints, because a
# separate `cargo clippy` would process every dependency a second time.
#
#   library                    rustc. Clippy checks it with its unit tests, or here if it has none.
#   program, optimised tests   rustc, then clippy
#   other tests                clippy's driver, which compiles and lints in one pass
#   benchmark, example         clippy only, because `make test` does not run them
set -euo pipefail

# Tests that compute for long. The others are built without optimisation, which is several times faster.
optimised_tests=(fs3/storage/src reduce scheduler/core scheduler/diagnosis scheduler/sim sim/tests store/src)

out='' name='' kind='' source='' is_test='' previous=''
for argument in "${@:2}"; do
    case $previous in
        --out-dir) out=$argument ;;
        --crate-name) name=$argument ;;
        --crate-type) kind=$argument ;;
    esac
    case $argument in
        extra-filename=*) name+=${argument#*=} ;;
        --test) is_test=yes ;;
        *.rs) source=$argument ;;
    esac
    previous=$argument
done
# Cargo also asks for versions and targets.
[ -n "$out" ] || exec "$@"

# Most crates are compiled only once, so incremental compilation starts with a crate's first change.
if [ ! -e "$out/$name.d" ]; then
    for ((index = 2; index <= $#; index++)); do
        [[ ${!index} != incremental=* ]] || set -- "${@:1:index-2}" "${@:index+1}"
    done
fi
# One codegen unit takes a seventh less CPU time. Incremental builds need many, but no second optimisation of them all.
if [[ $* == *incremental=* ]]; then set -- "$@" -Clto=off; else set -- "$@" -Ccodegen-units=1; fi

lint() { # OUTPUT-DIRECTORY RUSTC ARGUMENTS...
    local argument arguments=()
    for argument in "${@:2}"; do
        case $argument in
            "$out") argument=$1 ;;
            --emit=*) argument=--emit=dep-info,metadata ;;
            # Cargo must not be notified of clippy's files.
            --json=*) argument=${argument/artifacts,/} ;;
        esac
        arguments+=("$argument")
    done
    clippy-driver "${arguments[@]}" -Dwarnings
}

is_optimised() {
    local directory
    for directory in "${optimised_tests[@]}"; do
        [[ $source != "$directory"/* ]] || return 0
    done
    return 1
}

has_unit_tests() {
    ! sed -n '/^\[lib\]/,/^$/p' "$CARGO_MANIFEST_DIR/Cargo.toml" | grep -qx 'test = false'
}

if [[ $source == */benches/* || $source == */examples/* ]]; then
    lint "$out" "$@"
    # Cargo expects a program.
    : >"$out/$name"
elif [ -n "$is_test" ] && ! is_optimised; then
    # The driver disables rustc's MIR optimisations, so it would be much slower than rustc for optimised code.
    exec clippy-driver "$@" -Copt-level=0 -Dwarnings
elif [ -z "$is_test" ] && [ "$kind" != bin ] && has_unit_tests; then
    exec "$@" -Dwarnings
else
    "$@" -Dwarnings
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    lint "$scratch" "$@"
fi
