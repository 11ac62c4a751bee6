#!/usr/bin/env bash
# Lints every Python file except those in python-lint-exempt.txt, and type-checks those that are not tests.
set -euo pipefail
cd "$(dirname "$0")/.."

mapfile -t files < <(find agent deploy python tests -name build -prune -o -type f -name '*.py' -print | grep -vxFf tests/python-lint-exempt.txt | sort)
mapfile -t sources < <(printf '%s\n' "${files[@]}" | grep -vE '^(python/tests|tests/tests|tests/data)/')

code=0
.venv/bin/ruff check --config python/pyproject.toml "${files[@]}" || code=1
.venv/bin/mypy --config-file python/pyproject.toml "${sources[@]}" || code=1
exit "$code"
