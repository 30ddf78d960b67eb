name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    strategy:
      # A failure on one architecture does not predict the result on the other.
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # Without caches, the job also builds the earlier releases.
    timeout-minutes: 120
    container:
      # Debian packages the browser and the version of etcd that the tests use.
      image: rust:1-bookworm
      # The tests use io_uring, network namespaces and loop devices, and keep files in /dev/shm.
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v7
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Cache the earlier releases
        uses: actions/cache@v6
        with:
          path: target/released
          key: releases-${{ runner.arch }}-${{ hashFiles('tests/releases.txt') }}
          restore-keys: releases-${{ runner.arch }}-
      - name: Cache the built dependencies and tools
        uses: actions/cache@v6
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
            target/tools/cargo-*
          key: dependencies-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}
      - run: .ci/run
      - name: Keep the workspace's own crates out of the cache
        run: cargo clean --workspace
