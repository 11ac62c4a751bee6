# The checks of a pull request. The release workflow also runs them.
name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, unit, simulation, python, end-to-end]
    runs-on: ubuntu-24.04
    container:
      # deploy/setup.sh installs the packages of Debian 12.
      image: rust:1-bookworm
      # The tests need root, FUSE, io_uring, shared memory and an init that reaps detached servers.
      # Their containers need a /tmp that is not itself an overlay.
      options: --privileged --init --shm-size 4g --ulimit memlock=-1 --volume /tmp
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let git read the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup toolchain install && rustup component add clippy rustfmt
      # On the checkout's file system, the cache links the Python environment instead of copying it.
      - run: XDG_CACHE_HOME="$RUNNER_TEMP" .ci/run
        env:
          PARTS: ${{ matrix.part }}

  check:
    strategy:
      fail-fast: false
      matrix:
        target: [deny, lint-release]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make ${{ matrix.target }}
