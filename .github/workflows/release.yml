# Runs the tests and builds the packages. For a tag such as v0.6.0, it also attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    runs-on: ubuntu-24.04
    # Debian 12. Binaries that are built on the runner's own glibc would not start on older distributions.
    container: rust:1-bookworm
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let git read the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: github.ref_type == 'tag'
        run: make check-tag TAG="$GITHUB_REF_NAME"
      - run: make packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/package
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/release/notes.sh "${GITHUB_REF_NAME#v}" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME" > notes.txt
      - uses: actions/download-artifact@v5
        with:
          name: packages
          path: packages
      - run: cd packages && sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Firefly ${GITHUB_REF_NAME#v}" --notes-file notes.txt packages/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
