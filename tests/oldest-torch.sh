#!/usr/bin/env bash
# `make test-oldest-torch`: the Python tests on the oldest supported torch. `make test` runs them on the newest.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n 's/^OLDEST_TORCH = (\([0-9]*\), \([0-9]*\))$/\1.\2/p' python/setup.py)
venv=${1:-.cache/torch-$version}
packages() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
pip=("$venv/bin/python" -m pip --quiet --disable-pip-version-check)

if ! "$venv/bin/python" -c 'import pytest' 2>/dev/null; then
    .venv/bin/python -m venv "$venv"
    "${pip[@]}" install "torch==$version.*" torchvision 'setuptools>=77' wheel
    # All other packages come from .venv.
    packages .venv >"$(packages "$venv")/venv.pth"
fi

# A copy, because the build directory holds the extension for the other torch.
mkdir -p "$venv/source"
git ls-files --cached --others --exclude-standard python reduce/ffi | xargs cp --update --parents -t "$venv/source"
FIREFLY_LIB_DIR=$PWD/target/debug "${pip[@]}" install --no-build-isolation --no-deps --ignore-installed "$venv/source/python"

# The expected results of torch's own suite, and the CUDA stand-in, are those of the newest torch.
exec "$venv/bin/python" -m pytest -q -m "not slow" python/tests --ignore python/tests/test_torch_suite.py \
    --ignore python/tests/test_gpu.py --ignore python/tests/test_tutorials.py \
    -k "not test_nccl_library or signatures or real_nccl"
