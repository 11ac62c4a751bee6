#!/usr/bin/env bash
# Builds a wheel for each pair of a Python and a torch version: deploy/release/wheels.sh LIB-DIR OUTPUT-DIR 3.12/2.16...
set -euo pipefail
libraries=$(realpath "$1")
mkdir -p "$2"
output=$(realpath "$2")
shift 2
cd "$(dirname "$0")/../.."

deploy/setup.sh wheels old-runtime
temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT
work=$temporary/build

# Rocky Linux 9 has the C++ library of GCC 11. Linking against a newer one selects symbol versions that it lacks.
export CXX=$temporary/c++
printf '#!/bin/bash\nexec g++-11 -L%q "$@"\n' "$PWD/.cache/old-runtime/lib" > "$CXX"
chmod +x "$CXX"

for pair in "$@"; do
    python=${pair%/*} torch=${pair#*/}
    echo "building the wheel for Python $python and torch $torch"
    deploy/setup.sh "python-$python"
    rm -rf "$work"
    ".cache/python-$python/bin/python" -m venv "$work/venv"
    pip=("$work/venv/bin/python" -m pip --quiet --disable-pip-version-check)
    # The build needs only torch's headers and libraries, and not its gigabytes of CUDA dependencies.
    "${pip[@]}" install --no-cache-dir --no-compile --no-deps "torch==$torch.*" 'setuptools>=77'
    # A copy, so that no file of another build is packed.
    git ls-files python reduce/ffi/include | xargs cp --parents -t "$work"
    cp LICENSE "$work/python"
    "$work/venv/bin/python" deploy/release/notices.py "$work/python" firefly-reduce-ffi firefly-checkpoint firefly-nccl
    FIREFLY_LIB_DIR=$libraries "${pip[@]}" wheel --no-build-isolation --no-deps --wheel-dir "$output" "$work/python"
    # The name differs if the build has left out the ffreduce backend.
    ls "$output"/firefly_cluster-*"+torch$torch-cp${python/./}"-*.whl
done
