# The tests that take too long for a pull request: the Rust tests named `slow_…` and the Python tests marked `slow`.
name: Slow tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    container:
      # deploy/setup.sh installs the packages of Debian 12.
      image: rust:1-bookworm
      # The tests need root, FUSE, io_uring, shared memory and an init that reaps detached servers.
      # Their containers need a /tmp that is not itself an overlay.
      options: --privileged --init --shm-size 4g --ulimit memlock=-1 --volume /tmp
    timeout-minutes: 360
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
      - run: make test-slow
        env:
          CARGO_INCREMENTAL: "0"
          # A test that cannot run here fails instead of being skipped.
          FIREFLY_REQUIRE_ALL: "1"
