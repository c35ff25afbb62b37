# Continues where the release gate stops: other seeds every week, and longer runs.
name: Explore

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"
  # Each run has a million seeds of its own. Every command prints the seed that has failed.
  SEED: ${{ github.run_number }}000000

jobs:
  explore:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - make simulate SEEDS=500000 FIRST=$SEED
          - make jepsen TIME=7200 NODES=3 MODE=quorum JEPSEN_ARGS='--operator all --pace 200 --postgres 15'
          - make jepsen TIME=7200 NODES=2w MODE=strict JEPSEN_ARGS='--operator all --pace 200 --postgres 17'
          - make jepsen TIME=7200 NODES=5 MODE=quorum JEPSEN_ARGS='--operator all,no-upgrade --pace 200 --postgres 18'
          - for round in 1 2 3 4 5 6; do make oracle SEED=$((SEED + round)); done
          - make kills ROUNDS=10000 && make brutal
          - PGCTL_DDL_SEED=$SEED PGCTL_DDL_SEEDS=60 scripts/run-tests 'test(ddl_differential::generated_migrations)'
          - PGCTL_RAFT_FIRST=$SEED PGCTL_RAFT_SEEDS=60 scripts/run-tests 'binary(consensus_simulation)'
          - for round in $(seq 30); do PROPTEST_RNG_SEED=$((SEED + round)) scripts/run-tests properties; done
          - make soak MINUTES=240
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --no-self-update
      - run: make deps
      - run: ${{ matrix.command }}
