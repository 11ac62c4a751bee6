#!/usr/bin/env bash
# `make test`: every check that must pass, with the time that each part took at the end. Installs what it needs.
#
# End-to-end tests mostly wait. So they come first, and the compiler gets the processor meanwhile. Unit tests and the
# virtual machine leave about one core idle, which the simulations take.
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/parts.sh

# Lints are errors of the build: cargo must not compile our crates once for each.
export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc-and-clippy.sh

# Random cases are the same in each run; more on demand: PROPTEST_RNG_SEED=7 PROPTEST_CASES=5000
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

# 3 GB for torch, servers of others, and what the virtual machine boots. Where that one's packages or kernel cannot be had, RDMA is not
# tested, and the closing lines say so.
downloads() {
    local code=0
    tests/rdma-vm/run.sh --prepare || code=$?
    [ "$code" = 0 ] || [ "$code" = 77 ] || return "$code"
    deploy/setup.sh servers torch checks
    PYTHON=.venv/bin/python deploy/digits/fetch.sh .cache
}

python_package() {
    FIREFLY_LIB_DIR="$PWD/target/debug" .venv/bin/python -m pip install --quiet --disable-pip-version-check \
        --no-build-isolation --no-deps ./python
}

# The linters look at what came after the first release.
python_tests() {
    local typed=(python/firefly/{_address.py,_groups.py,_native.py,_nearness.py,_trace.py,names,data*.py,ring.py,scale,checkpoint,examples/{trainer,language,gpt,moe,digits}.py} tests/bench/{checkpoint,creates,fs,fsck,nodes,page_log,records,releases,replicas,shadow,survive,survivor,trainers,transformer}.py tests/upgrade/*.py deploy/image/build.py python/tests/{manual,test_docs}.py)
    .venv/bin/ruff check --config python/pyproject.toml "${typed[@]}" python/tests/*{checkpoint,completions,data,examples,install,networks,ring,scale,shadow}*.py
    .venv/bin/mypy --config-file python/pyproject.toml "${typed[@]}"
    .venv/bin/python -m pytest -q --durations=8 python/tests
}

# With these packages together cargo gives the libraries the features that the whole workspace does, and builds none twice.
first=(--package={firefly-tests,firefly-cli,firefly-reduce-ffi,firefly-checkpoint,fs3-ring} --lib --bins --test={all,coherence})

build_first() {
    cargo build "${first[@]}" --message-format=json-render-diagnostics >"$kept/built"
}

# One test at a time in each program; two programs run beside each other. Not by cargo, which would wait for the other build.
end_to_end() { # PROGRAM ARGUMENTS...
    local program
    program=$(grep -F "\"src_path\":\"$(pwd -P)/tests/tests/$1/main.rs\"" "$kept/built" | grep -oP '"executable":"\K[^"]+')
    (cd tests && FIREFLY_REQUIRE_TORCH=1 "$program" --test-threads=1 "${@:2}")
}

# These go to the second one, so that both take about as long.
second=(coding:: faults:: file_locks:: nemesis:: several_machines:: space:: state_folder:: stored::)

shared_files_and_faults() {
    end_to_end coherence
    end_to_end all "${second[@]}"
}

# Their tests only compute, whatever the time is: they get the processor while nobody else wants it.
computing=(firefly-sim fs3-core scheduler-core scheduler-sim)

simulation() {
    # Without firefly-cli cargo would build what they depend on once more, with fewer features.
    chrt --idle 0 cargo test --no-fail-fast --package=firefly-cli "${computing[@]/#/--package=}" --tests
}

unit_tests() {
    cargo test --no-fail-fast --workspace "${computing[@]/#/--exclude=}" --exclude firefly-tests --tests
    cargo test --package=firefly-tests --lib
}

rdma() {
    local code=0
    tests/rdma-vm/run.sh --fast || code=$?
    [ "$code" = 77 ] && [ "${FIREFLY_REQUIRE_RDMA:-}" != 1 ] || return "$code"
}

part "system packages" deploy/setup.sh build test
beside "downloads, once" downloads
part "format" cargo fmt --all --check
part "lint and build ff" build_first
beside "lint and build the rest" chrt --idle 0 cargo build --workspace --all-targets
join "downloads, once"
part "python package" python_package
beside "python tests" python_tests
beside "shared files, faults" shared_files_and_faults
part "end to end" end_to_end all "${second[@]/#/--skip=}"
join "shared files, faults"
join "python tests"
join "lint and build the rest"
beside "simulation" simulation
part "unit, integration" unit_tests
part "RDMA in a virtual machine" rdma
join "simulation"

printf '\n==== all parts passed\n'
print_times
why_not=${CARGO_TARGET_DIR:-target}/rdma-vm/why-not
[ ! -e "$why_not" ] || printf '\n\033[1;31m!!!! RDMA WAS NOT TESTED: %s\033[0m\n' "$(cat "$why_not")"
why_not=.cache/servers/why-not
[ ! -e "$why_not" ] || printf '\n\033[1;31m!!!! BACKUPS IN S3 AND ETCD WERE NOT TESTED: %s\033[0m\n' "$(cat "$why_not")"
