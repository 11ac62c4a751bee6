#!/bin/bash
# What cargo calls in place of the compiler for our own crates (RUSTC_WORKSPACE_WRAPPER) in `make test`: compiles, then
# lints. `cargo clippy` beside `cargo build` would take in every dependency a second time. Clippy's driver alone could
# do both, but compiles without the compiler's own optimisations: four times as long for what is large.
set -euo pipefail

# Where tests compute for long. Elsewhere only what they test is optimised, and not their own code or that of the library that is
# compiled with them: it takes the compiler a sixth of the time.
slow=(fs3/storage/src reduce scheduler/core scheduler/sim sim/tests store/src)

out=
name=
is_test=
is_bench=
kind=
optimise=(-Copt-level=0)
lint=()
for argument in "${@:2}"; do
    [ "$kind" != next ] || kind=$argument
    [ "$out" != next ] || out=$argument
    [ "$name" != next ] || name=$argument
    case $argument in
        --out-dir) out=next ;;
        --out-dir=*) out=${argument#*=} ;;
        --crate-name) name=next ;;
        extra-filename=*) name+=${argument#*=} ;;
        --test) is_test=yes ;;
        --crate-type) kind=next ;;
        */benches/*.rs) is_bench=yes ;;
        *.rs)
            for folder in "${slow[@]}"; do
                [[ $argument != "$folder"/* ]] || optimise=()
            done
            ;;
        --emit=*) argument=--emit=metadata ;;
        --json=*) argument=${argument/artifacts,/} ;; # Cargo must hear of the compiler's files only.
    esac
    lint+=("$argument")
done
# Cargo also asks for versions and targets.
[ -n "$out" ] || exec "$@"

# One codegen unit takes a seventh less CPU time. Incremental builds need many.
[[ $* == *incremental=* ]] || set -- "$@" -Ccodegen-units=1

# Each library is compiled once more with its tests: clippy looks at it then, and at everything else at once.
if [ -z "$is_test$is_bench" ] && [ "$kind" != bin ]; then
    exec "$@" -Dwarnings
fi

if [ -n "$is_bench" ]; then
    # Nobody runs these: cargo gets the list of their files, and an empty program.
    "${@/#--emit=*/--emit=dep-info}" -Awarnings
    : >"$out/$name"
else
    [ -n "$is_test" ] || optimise=()
    "$@" -Awarnings "${optimise[@]}"
fi
files=$(mktemp -d)
trap 'rm -rf "$files"' EXIT
for i in "${!lint[@]}"; do
    case ${lint[$i]} in
        --out-dir) lint[i + 1]=$files ;;
        --out-dir=*) lint[i]=--out-dir=$files ;;
    esac
done
clippy-driver "$1" "${lint[@]}" -D warnings
