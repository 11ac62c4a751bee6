#!/usr/bin/env bash
# Runs a Rust benchmark of the dist build: tests/bench/cargo-bench.sh NAME [ARGUMENT...]
# Only builds ff and some benchmarks:      tests/bench/cargo-bench.sh --build --bench=NAME...
#
# `cargo bench` selects no libraries, which changes the LTO settings. So it would compile every dependency again.
set -euo pipefail
build=(cargo build --profile dist --workspace --lib --bins)
[ "$1" != --build ] || exec "${build[@]}" "${@:2}"
program=$("${build[@]}" --bench "$1" --message-format json-render-diagnostics |
    sed -n "s|.*\"executable\":\"\([^\"]*/$1-[^\"]*\)\".*|\1|p")
exec "$program" "${@:2}" --bench
