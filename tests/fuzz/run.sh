#!/usr/bin/env bash
# Runs the fuzz targets one after another, and reports every target that fails.
#
#   tests/fuzz/run.sh SECONDS [TARGET...]    SECONDS is the total, shared equally
set -euo pipefail
cd "$(dirname "$0")/../.."

seconds=${1:?usage: tests/fuzz/run.sh SECONDS [TARGET...]}
shift
targets=("$@")
[ ${#targets[@]} -gt 0 ] || mapfile -t targets < <(cargo fuzz list --fuzz-dir tests/fuzz)
# At least 1, because 0 means no limit to libFuzzer.
each=$((seconds / ${#targets[@]}))
each=$((each > 0 ? each : 1))

export CARGO_TARGET_DIR=$PWD/target/fuzz
# Sanitizers need a nightly compiler, and the decoders are safe Rust.
options=(--fuzz-dir tests/fuzz --dev --sanitizer none)
# An input has at most 4 KiB, so a decoder that reaches one of these limits is not proportional to its input.
limits=(-max_len=4096 -timeout=10 -rss_limit_mb=512)

# Use the dependency versions that the product is built with. Cargo adds libFuzzer to the copy.
cp Cargo.lock tests/fuzz/Cargo.lock
cargo fuzz build "${options[@]}"

failed=()
for target in "${targets[@]}"; do
    corpus=tests/fuzz/corpus/$target
    log=$CARGO_TARGET_DIR/$target.log
    mkdir -p "$corpus"
    echo "== $target: $each s, log in $log"
    # The filter drops the warnings that sbatch prints about ignored options.
    if FIREFLY_FUZZ_SEEDS=$corpus cargo fuzz run "${options[@]}" "$target" -- "${limits[@]}" \
        -max_total_time="$each" 2>&1 | grep -av '^ff: ' >"$log"; then
        grep -a 'DONE' "$log"
    else
        tail -n 80 "$log"
        failed+=("$target")
    fi
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "fuzzing failed: ${failed[*]}; the inputs are in tests/fuzz/artifacts" >&2
    exit 1
fi
