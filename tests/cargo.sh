#!/usr/bin/env bash
# Cargo in the build that `make quickstart` and `make test` share: tests/cargo.sh test -p fs3-core leases
set -euo pipefail
cd -P "$(dirname "$0")/.."

# The wrapper lints each crate as it is compiled, which saves a second pass over all dependencies.
export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc-and-clippy.sh
# rustc's allocator takes a quarter of the page faults with huge pages.
[ "${1:?usage: tests/cargo.sh build|test|nextest ARGUMENTS...}" != build ] || export MALLOC_CONF=thp:always,metadata_thp:always

# Without a selection, cargo takes the whole workspace. tests/features/Cargo.toml explains the extra package.
[[ " $* " =~ \ (-p|--package) ]] || exec cargo "$@"
words=1
[ "$1" != nextest ] || words=2
exec cargo "${@:1:words}" --package=firefly-features "${@:words+1}"
