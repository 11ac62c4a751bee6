#!/usr/bin/env bash
# `make page-test`: the web UI in a real browser, against a real cluster and a simulated large one.
# Screenshots of all pages are saved in target/page.
set -euo pipefail
cd "$(dirname "$0")/../.."

screenshots=$PWD/target/page
scratch=$(mktemp -d)
site=
end() {
    rm -f "$scratch/link" # This stops the simulated cluster.
    [ -z "$site" ] || wait "$site" || true
    rm -rf "$scratch"
}
trap end EXIT
mkdir -p "$screenshots"

.cache/page/node_modules/.bin/tsc --allowJs --checkJs --noEmit --strict --target es2022 --module es2022 \
    --moduleResolution bundler --lib es2023,dom,dom.iterable scheduler/server/page/app.js
tests/cargo.sh build -p firefly-cli
node tests/page/check.mjs "${CARGO_TARGET_DIR:-target}/debug/ff" "$scratch/state" "$screenshots"

# A release build, because load times are measured.
cargo test --release -p scheduler-server --lib --no-run
FIREFLY_PAGE_LINK=$scratch/link cargo test --release -p scheduler-server --lib a_large_site -- --ignored --nocapture &
site=$!
until [ -e "$scratch/link" ]; do
    kill -0 "$site" 2>/dev/null || { echo "the large site did not start" >&2; exit 1; }
    sleep 0.5
done
node tests/page/check.mjs - - "$screenshots" "$(cat "$scratch/link")"
