name: CI

on:
  push:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Overrides rust-toolchain.toml. Warnings are errors only if this equals LINT_RUST in the Makefile.
  RUSTUP_TOOLCHAIN: "1.100"
  # Downloaded servers and tools, and the binaries of releases.
  PGCTL_PG_PREFIX: /var/cache/pgctl/pg

# The tests need Debian's packages, and root for namespaces and mounts, so the jobs run in privileged containers.
jobs:
  test:
    name: ${{ matrix.command || format('slice {0}', matrix.slice) }}
    strategy:
      fail-fast: false
      matrix:
        slice: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
        include:
          - { slice: lint, command: make lint }
          - { slice: quick, command: make test }
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # scripts/released builds earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and the job runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy --no-self-update
      - name: Cache the compiled dependencies
        uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.slice == 'lint' && 'lint' || 'test' }}
          # The simulator's slice builds the dependencies of both profiles.
          save-if: ${{ matrix.slice == 'lint' || matrix.slice == 3 }}
      - name: Cache the binaries of releases
        if: matrix.slice == 1 || matrix.slice == 2 || matrix.slice == 4
        uses: actions/cache@v4
        with:
          path: ${{ env.PGCTL_PG_PREFIX }}/released
          key: released-${{ matrix.slice }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('scripts/released') }}
      - run: ${{ matrix.command || format('make test-full SLICE={0}', matrix.slice) }}
