#!/bin/bash
# Runs tests of the torch backend under AddressSanitizer: run.sh LIB_DIR PYTHON [PYTEST_ARGUMENTS...]
# LIB_DIR has a libffreduce.so that was built through rustc.sh. The package is installed in target/asan, not in PYTHON's
# environment.
set -euo pipefail
libraries=$(realpath "$1") python=$2
shift 2
here=$(dirname "$(realpath "$0")")
work=$(realpath -m "$here/../../target/asan")
[ $# -gt 0 ] || set -- "$here"/../../python/tests/test_{collectives,completions,contract,failures,lifetimes,scale,training}.py

# A library without the checks would pass every test.
grep -q __asan_report "$libraries/libffreduce.so" ||
    { echo "cannot use $libraries/libffreduce.so: it was built without AddressSanitizer; run \`make asan\`" >&2; exit 1; }
rm -rf "$work/site" "$work/reports"
mkdir -p "$work/reports"
CXX=$here/cxx.sh FIREFLY_PROFILE=dev FIREFLY_LIB_DIR=$libraries "$python" -m pip install --quiet \
    --disable-pip-version-check --no-build-isolation --no-deps --target "$work/site" "$here/../../python"

# The C++ library is preloaded so that the sanitizer finds `throw`. Its older runtimes crash on randomised addresses.
status=0
PYTHONPATH=$work/site ASAN_OPTIONS=detect_leaks=0:log_path=$work/reports/rank setarch --addr-no-randomize \
    env LD_PRELOAD="$(g++ -print-file-name=libasan.so) $(g++ -print-file-name=libstdc++.so)" \
    "$python" -m pytest -q "$@" || status=$?
# Some tests expect a rank to die, so a report must fail the run by itself.
if grep -rq 'ERROR: AddressSanitizer' "$work/reports"; then
    cat "$work"/reports/* >&2
    status=1
fi
exit $status
