#!/usr/bin/env bash
# Runs a Rust benchmark of the dist build: tests/bench/cargo-bench.sh NAME [ARGUMENT...]
#
# `cargo bench` selects no libraries, which changes the LTO settings. So it would compile every dependency again.
set -euo pipefail
program=$(cargo build --profile dist --workspace --lib --bins --bench "$1" --message-format json-render-diagnostics |
    sed -n "s|.*\"executable\":\"\([^\"]*/$1-[^\"]*\)\".*|\1|p")
exec "$program" "${@:2}" --bench
