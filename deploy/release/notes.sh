#!/usr/bin/env bash
# Prints the release notes of a version: deploy/release/notes.sh 0.5.0 URL-OF-THE-SOURCE-TREE
set -euo pipefail
cd "$(dirname "$0")/../.."

heading="## $1"
notes=$(awk -v heading="$heading" '/^## / { selected = ($0 == heading); next } selected' CHANGELOG.md)
[ -n "$notes" ] || { echo "cannot write the release notes: CHANGELOG.md has no text under '$heading'; add it" >&2; exit 1; }
# Relative links do not work on a release's page.
printf '%s\n' "See [Installation](docs/install.md) and [Upgrades](docs/upgrades.md)." "$notes" |
    sed -E "s|\]\(#|](CHANGELOG.md#|g; s|\]\(([^):]+)\)|]($2/\1)|g"
