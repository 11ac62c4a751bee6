#!/usr/bin/env bash
# Prints the release notes of a version: deploy/release/notes.sh 0.4.0 URL-OF-THE-DOCS-DIRECTORY
set -euo pipefail
cd "$(dirname "$0")/../.."

heading="## Changes in $1"
notes=$(awk -v heading="$heading" '/^## / { selected = ($0 == heading); next } selected' docs/upgrades.md)
[ -n "$notes" ] || { echo "cannot write the release notes: docs/upgrades.md has no text under '$heading'; add it" >&2; exit 1; }
# Relative links do not work on a release's page.
printf '%s\n' "See [Installation](install.md) and [Upgrades](upgrades.md)." "$notes" |
    sed -E "s|\]\(#|](upgrades.md#|g; s|\]\(([^):]+)\)|]($2/\1)|g"
