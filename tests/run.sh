#!/usr/bin/env bash
# `make test`: every check that must pass. It installs what it needs, and ends with the duration of each part.
#
# End-to-end tests mostly wait, so they start first, and the compiler builds the other tests meanwhile. The simulations
# only compute, so they run at idle priority beside the unit tests.
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/parts.sh

# The wrapper lints each crate as it is compiled, which saves a second pass over all dependencies.
export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc-and-clippy.sh

# rustc's allocator takes a quarter of the page faults with huge pages.
compile() { MALLOC_CONF=thp:always,metadata_thp:always cargo build "$@"; }

# Property tests use the same cases in every run. For others: PROPTEST_RNG_SEED=7 PROPTEST_CASES=5000
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

downloads() {
    deploy/setup.sh servers containers torch checks
    PYTHON=.venv/bin/python deploy/digits/fetch.sh .cache
}

python_package() {
    # The distribution's former name. Its files would mix with the new ones.
    .venv/bin/python -m pip uninstall --quiet --quiet --yes firefly
    FIREFLY_PROFILE=dev FIREFLY_LIB_DIR="$PWD/target/debug" .venv/bin/python -m pip install --quiet \
        --disable-pip-version-check --no-build-isolation --no-deps ./python
}

# Records the test binaries in a file, so that nextest can run them while cargo holds its lock for the next build.
list_tests() { # LIST CARGO-ARGUMENTS...
    cargo nextest list "${@:2}" --list-type binaries-only --message-format json >"$kept/$1.json"
}

run_tests() { # LIST PROFILE
    cargo nextest run --binaries-metadata "$kept/$1.json" --cargo-metadata "$kept/metadata.json" --profile "$2"
}

build_end_to_end() {
    # With these packages together, the dependencies get the features of the whole workspace, so none is built twice.
    local tests=(--package={firefly-tests,firefly-cli,firefly-reduce-ffi,firefly-checkpoint,fs3-ring} --test={all,coherence})
    compile "${tests[@]}" --lib --bins
    list_tests end-to-end "${tests[@]}"
    cargo metadata --no-deps --format-version 1 >"$kept/metadata.json"
}

build_rest() {
    compile --workspace --all-targets
    list_tests all --workspace --tests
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
beside "downloads, once" downloads
part "format" cargo fmt --all --check
part "lint and build ff" build_end_to_end
require "lint and build ff"
beside "lint and build the rest" at_idle_priority build_rest
join "downloads, once"
require "downloads, once"
part "Python package" python_package
require "Python package"
beside "Python tests" .venv/bin/python -m pytest -q --durations=8 -m "not slow" python/tests
part "end-to-end tests" run_tests end-to-end end-to-end
part "Python lint" tests/lint-python.sh
join "Python tests"
join "lint and build the rest"
require "lint and build the rest"
beside "simulations" at_idle_priority run_tests all simulation
part "unit and integration tests" retaining_memory run_tests all unit
join "simulations"

why_not=.cache/servers/why-not
[ ! -e "$why_not" ] || printf '\n\033[1;31m!!!! BACKUPS IN S3, RCLONE AND ETCD WERE NOT TESTED: %s\033[0m\n' "$(cat "$why_not")"
finish
