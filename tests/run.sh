#!/usr/bin/env bash
# `make test`: every check that must pass. It installs what it needs, and ends with the duration of each part.
#
# End-to-end tests mostly wait, so they start first, and the compiler builds the other tests meanwhile. The simulations
# only compute, so they run at idle priority beside the unit tests.
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/parts.sh

all_parts=(lint unit simulation python end-to-end)
read -ra parts <<<"${PARTS:-${all_parts[*]}}"
for name in "${parts[@]}"; do
    [[ " ${all_parts[*]} " == *" $name "* ]] || { echo "cannot run the part '$name': choose from ${all_parts[*]}" >&2; exit 2; }
done
# Whether one of these parts was chosen, as in: wants 'lint|unit'
wants() { [[ " ${parts[*]} " =~ \ ($1)\  ]]; }

# Property tests use the same cases in every run. For others: PROPTEST_RNG_SEED=7 PROPTEST_CASES=5000
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

downloads() {
    deploy/setup.sh servers containers torch checks
    PYTHON=.venv/bin/python deploy/digits/fetch.sh .cache
}

# Records the test binaries in a file, so that nextest can run them while cargo holds its lock for the next build.
list_tests() { # LIST CARGO-ARGUMENTS...
    tests/cargo.sh nextest list "${@:2}" --list-type binaries-only --message-format json >"$kept/$1.json"
}

run_tests() { # LIST PROFILE
    cargo nextest run --binaries-metadata "$kept/$1.json" --cargo-metadata "$kept/metadata.json" --profile "$2"
}

build_end_to_end() {
    local packages=(--package={firefly-cli,firefly-reduce-ffi,firefly-checkpoint,firefly-nccl,fs3-ring})
    if wants end-to-end; then
        tests/cargo.sh build "${packages[@]}" --package=firefly-tests --lib --bins --test=all
        list_tests end-to-end --package=firefly-tests --test=all
    else
        tests/cargo.sh build "${packages[@]}" --lib --bins
    fi
}

build_rest() {
    local packages=(--workspace)
    wants 'lint|unit' || packages=(--package={firefly-sim,fs3-core,scheduler-core,scheduler-sim})
    tests/cargo.sh build "${packages[@]}" --all-targets
    list_tests all "${packages[@]}" --tests
}

# For a background part: the priority is that of its own shell.
at_idle_priority() {
    chrt --idle --pid 0 "$BASHPID"
    "$@"
}

# glibc returns large buffers to the kernel at once, so tests of storage and collectives pay for their page faults again
# and again. End-to-end tests keep that default, because they check how much memory servers use.
retaining_memory() {
    GLIBC_TUNABLES=glibc.malloc.mmap_threshold=$((32 << 20)):glibc.malloc.trim_threshold=$((256 << 20)) "$@"
}

part "system packages" deploy/setup.sh build test
require "system packages"
cargo metadata --no-deps --format-version 1 >"$kept/metadata.json"
wants 'lint|unit|python|end-to-end' && beside "downloads, once" downloads
wants lint && part "format" cargo fmt --all --check
wants 'python|end-to-end' && part "lint and build ff" build_end_to_end
require "lint and build ff"
wants 'lint|unit|simulation' && beside "lint and build the rest" at_idle_priority build_rest
join "downloads, once"
require "downloads, once"
wants 'python|end-to-end' && part "Python package" make --silent python PYTHON_PROFILE=dev
require "Python package"
wants python && beside "Python tests" .venv/bin/python -m pytest -q --durations=8 -m "not slow" python/tests
wants end-to-end && part "end-to-end tests" run_tests end-to-end end-to-end
wants lint && part "Python lint" tests/lint-python.sh
join "Python tests"
join "lint and build the rest"
require "lint and build the rest"
wants simulation && beside "simulations" at_idle_priority run_tests all simulation
wants unit && part "unit and integration tests" retaining_memory run_tests all unit
join "simulations"

why_not=.cache/servers/why-not
[ ! -e "$why_not" ] || printf '\n\033[1;31m!!!! BACKUPS IN S3, RCLONE AND ETCD WERE NOT TESTED: %s\033[0m\n' "$(cat "$why_not")"
finish
