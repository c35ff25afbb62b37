# Publishes the packages of a tag such as v1.2.3 on GitHub Pages. CONTRIBUTING.md describes the setup.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: release

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  # The build runs the code of every dependency, so it does not get the signing key.
  build:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      - name: Check that the release gate has passed on this source
        run: python3 -B tests/runner/qualify.py nothing
      - run: make package
      - name: Check that the tag names this version
        run: test "v$(target/release/pgctl --version | cut -d' ' -f2)" = "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages

  publish:
    needs: build
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    environment: github-pages
    permissions:
      contents: read
      pages: write
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: packages
      - run: scripts/install-deps package
      - name: Sign the repositories
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
          SIGNING_PASSPHRASE: ${{ secrets.SIGNING_PASSPHRASE }}
        run: |
          key=$(mktemp)
          trap 'rm "$key"' EXIT
          printenv KEY >"$key"
          make repositories PACKAGES=packages SIGNING_KEY="$key"
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/repositories
      - uses: actions/deploy-pages@v4
